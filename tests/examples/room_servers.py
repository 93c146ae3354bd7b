"""The nodes and gateways of the room example, each in a process of its own."""

import shlex
from contextlib import ExitStack
from pathlib import Path
from tempfile import mkdtemp

from tests.web.server import Server, web_server


class Servers(ExitStack):
    def __init__(self, folder: Path, store: str) -> None:
        super().__init__()
        self.folder, self.store = folder, store
        self.all: list[Server] = []

    def node(self, *options: str) -> Server:
        command = "casty_trio node examples.room.room:start --system rooms --host 127.0.0.1 --port {port} --store "
        return self._start(command + shlex.join([self.store, *options]), " runs at ")

    def gateway(self, port: int | str = "{port}") -> Server:
        return self._start(f"uvicorn examples.room.gateway:app --port {port}", "Uvicorn running on")

    def _start(self, command: str, ready: str) -> Server:
        server = self.enter_context(web_server(command, Path(mkdtemp(dir=self.folder)), store=self.store))
        self.all.append(server)
        server.wait_for(ready)
        return server
