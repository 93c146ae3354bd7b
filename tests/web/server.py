"""Web servers in their own processes, as a user starts them."""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TypeVar

import httpx

from tests.cluster.membership.chaos.processes import reserve_ports

T = TypeVar("T")

ROOT = Path(__file__).parents[2]
PATIENCE = 90.0  # seconds; only a failing test waits so long
STARTED = "Application startup complete"


@dataclass
class Server:
    process: subprocess.Popen[bytes]
    port: int
    log_file: Path

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def log(self) -> str:
        return self.log_file.read_text(encoding="utf-8")

    @property
    def workers(self) -> list[int]:
        """The process ids of all workers that were ever started."""
        return [int(pid) for pid in re.findall(r"Started server process \[(\d+)\]", self.log)]

    def wait_until(self, condition: Callable[[], T | None], failure: str) -> T:
        """Call a function until its result is true, and return that result."""
        deadline = time.monotonic() + PATIENCE
        while not (result := condition()):
            assert self.process.poll() is None, f"the server has ended:\n{self.log}"
            assert time.monotonic() < deadline, f"{failure}:\n{self.log}"
            time.sleep(0.05)
        return result

    def wait_for(self, text: str, count: int = 1) -> None:
        """Wait until the log contains a string so many times."""
        self.wait_until(lambda: self.log.count(text) >= count, f"{text!r} is not {count} times in the log")

    def get(self, http: httpx.Client, path: str) -> httpx.Response:
        """Repeat a request until the server accepts it."""

        def attempt() -> httpx.Response | None:
            with suppress(httpx.TransportError):
                return http.get(path)
            return None

        return self.wait_until(attempt, "the server does not reply")

    def stop(self) -> None:
        """Stop the server in the usual way, and wait for its end."""
        self.process.terminate()
        self.process.wait(PATIENCE)


@contextmanager
def web_server(
    command: str, folder: Path, *, store: str = "", variables: Mapping[str, str] | None = None
) -> Generator[Server]:
    """Run a module with its arguments, in which `{port}` stands for a free port. `folder` is the working directory."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "DATABASE_URL": store or str(folder / "store.db")}
    environment.update(variables or {})
    log_file = folder / "server.log"
    with (
        reserve_ports(1, Random()) as [port],
        log_file.open("wb") as log,
        subprocess.Popen(
            [sys.executable, "-m", *shlex.split(command.replace("{port}", str(port)))],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,  # so that the kill below also ends the workers
        ) as process,
    ):
        server = Server(process, port, log_file)
        try:
            yield server
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(server.log)  # pytest shows it after a failure


@contextmanager
def uvicorn(
    app: str, folder: Path, *options: str, store: str = "", workers: int = 1, variables: Mapping[str, str] | None = None
) -> Generator[Server]:
    """Run an app with `folder` as the working directory. The block starts when all workers serve requests."""
    command = shlex.join(["uvicorn", app, "--port={port}", f"--workers={workers}", "--no-access-log", *options])
    with web_server(command, folder, store=store, variables=variables) as server:
        server.wait_for("Uvicorn running on")
        server.wait_for(STARTED, workers)
        yield server
