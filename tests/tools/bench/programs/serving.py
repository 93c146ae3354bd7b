"""The other processes of a measurement, and its store."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

SECRET = "the secret of the benchmarks, which encrypts their connections"


@contextmanager
def server(*arguments: str) -> Iterator[str]:
    """Run Python with ``arguments`` during the block, and yield the first line of its output.

    Raises:
        RuntimeError: it ended without any output.
    """
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None  # it is a pipe
            line = process.stdout.readline().strip()
            if not line:
                raise RuntimeError(f"{' '.join(arguments)} ended immediately")
            yield line
        finally:
            process.terminate()


@contextmanager
def running(*command: str) -> Iterator[None]:
    """Run a program during the block. Its output is not mixed with the figures."""
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def new_store(kind: str) -> Iterator[str]:
    """Yield the path of a new file for ``sqlite``, or the URL of a new server with default settings for ``postgres``."""
    if kind == "sqlite":
        with tempfile.TemporaryDirectory() as folder:
            yield f"{folder}/state.db"
    else:
        from tests.stores.postgres import postgres_server  # only these rows need its packages

        with postgres_server() as postgres:
            yield postgres.get_uri()
