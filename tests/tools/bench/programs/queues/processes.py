"""The servers and the workers of the queues. Both servers listen on Unix sockets."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import psutil

from tests.stores.postgres import postgres_server, query
from tests.tools.bench.programs.queues.work import READY, Setup

Release = Callable[[], None]
"""Lets a waiting worker take jobs."""


@dataclass(frozen=True)
class Server:
    """A running database or broker."""

    url: str
    pid: int

    def update_statistics(self) -> None:
        """Do what autovacuum would do within a minute."""
        if self.url.startswith("postgresql:"):
            query(self.url, "ANALYZE")


def cpu_seconds(server: Server) -> float:
    """The CPU time so far of this process, the server and all their descendants, including those that have ended."""
    roots = psutil.Process(), psutil.Process(server.pid)
    total = 0.0
    for process in {each for root in roots for each in (root, *root.children(recursive=True))}:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


@contextmanager
def open_postgres() -> Iterator[Server]:
    with postgres_server() as postgres:
        yield Server(postgres.get_uri(), postgres.get_pid())


@contextmanager
def open_redis(folder: str) -> Iterator[Server]:
    """Run Redis with a log that it syncs once a second. So it is less durable than PostgreSQL."""
    program = Path(sys.prefix, "servers", "bin", "redis-server")
    if not program.exists():
        sys.exit("the server of Redis is missing: use nox -s peers")
    socket = f"{folder}/redis.sock"
    command = [str(program), "--port", "0", "--unixsocket", socket, "--dir", folder, "--save", "", "--appendonly", "yes"]
    with _running(command, ready=b"ready to accept connections") as process:
        yield Server(f"redis+socket://{socket}", process.pid)


@contextmanager
def waiting_worker(module: str, setup: Setup) -> Iterator[Release]:
    """Run a worker that has done its imports, and waits for the end of its input."""
    with _running([sys.executable, "-m", module, msgspec.json.encode(setup).decode()], ready=READY) as process:
        assert process.stdin is not None  # it is a pipe
        yield process.stdin.close


@contextmanager
def _running(command: list[str], *, ready: bytes) -> Iterator[subprocess.Popen[bytes]]:
    """Start a program and wait until it prints ``ready``. After the block, kill it and its descendants."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        root = psutil.Process(process.pid)
        try:
            assert process.stdout is not None  # it is a pipe
            if not any(ready in line.lower() for line in process.stdout):
                raise RuntimeError(f"{' '.join(command)} ended before it was ready")
            yield process
        finally:
            for each in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
