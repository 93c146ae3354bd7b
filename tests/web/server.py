"""uvicorn in its own process, as a user starts it."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from tests.cluster.chaos.processes import reserve_ports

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

    def wait_for(self, text: str, count: int = 1) -> None:
        """Wait until the log contains a text so many times."""
        deadline = time.monotonic() + PATIENCE
        while self.log.count(text) < count:
            assert self.process.poll() is None, f"uvicorn has ended:\n{self.log}"
            assert time.monotonic() < deadline, f"{text!r} is not {count} times in the log:\n{self.log}"
            time.sleep(0.05)

    def stop(self) -> None:
        """Stop the server in the usual way, and wait for its end."""
        self.process.terminate()
        self.process.wait(PATIENCE)


@contextmanager
def uvicorn(
    app: str, folder: Path, *options: str, store: str = "", workers: int = 1, variables: Mapping[str, str] | None = None
) -> Generator[Server]:
    """Run an app with `folder` as the working directory. The block begins when all workers serve requests."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "DATABASE_URL": store or str(folder / "store.db")}
    environment.update(variables or {})
    log_file = folder / "uvicorn.log"
    with reserve_ports(1, Random()) as [port], log_file.open("wb") as log:
        command = [sys.executable, "-m", "uvicorn", app, f"--port={port}", f"--workers={workers}", "--no-access-log"]
        with subprocess.Popen(
            [*command, *options],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,  # so that the kill below also ends the workers
        ) as process:
            server = Server(process, port, log_file)
            try:
                server.wait_for("Uvicorn running on")
                server.wait_for(STARTED, workers)
                yield server
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                print(server.log)  # pytest shows it after a failure
