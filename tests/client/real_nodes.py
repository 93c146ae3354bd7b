"""Processes of `casty-trio node`, which a test restarts one after the other."""

import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import trio

from tests.helpers.real_processes import until

ROOT = Path(__file__).parents[2]
HOST = "127.0.0.1"
NAMES = ("n1", "n2", "n3")


class RealNodes:
    """Nodes that run ``program``, with the settings ``config`` in TOML. ``stopping`` names the node that restarts now."""

    def __init__(self, folder: Path, program: str, config: str = "", names: Sequence[str] = NAMES, loop: str = "") -> None:
        self._folder = folder
        self._arguments = [program, f"--loop={loop}"] if loop else [program]
        self._config = folder / "casty_trio.toml"
        self._config.write_text(config)
        with ExitStack() as stack:
            self.ports = {name: stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for name in names}
        self._processes: dict[str, trio.Process] = {}
        self.stopping = ""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        try:
            async with trio.open_nursery() as starts:
                for name in self.ports:
                    starts.start_soon(self._start, name)
            yield
        finally:
            with trio.CancelScope(shield=True):
                for process in self._processes.values():
                    process.kill()
                    await process.wait()

    async def _start(self, name: str) -> None:
        ready = self._folder / name
        command = [sys.executable, "-m", "casty_trio", "node", *self._arguments, "--system=s"]
        command += [f"--node-id={name}", f"--port={self.ports[name]}", f"--config={self._config}", f"--ready-file={ready}"]
        command += [f"--seed={HOST}:{port}" for port in self.ports.values()]
        self._processes[name] = await trio.lowlevel.open_process(command, cwd=ROOT, stdin=subprocess.DEVNULL)
        await until(ready.exists)

    async def restart(self, name: str) -> None:
        self.stopping = name
        self._processes[name].terminate()
        with trio.fail_after(120):
            assert await self._processes[name].wait() == 0
        await self._start(name)
        self.stopping = ""
