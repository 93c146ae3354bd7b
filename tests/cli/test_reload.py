"""``node --reload`` restarts its node after each change of the code."""

import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import anyio
import pytest
from anyio.abc import Process

from tests.helpers.real_processes import is_running, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

PROGRAM = """
import os, pathlib

def main(system):
    pathlib.Path("{0}.pid").write_text(str(os.getpid()))
    pathlib.Path("{0}").touch()
"""


@asynccontextmanager
async def reloading(folder: Path, code: str) -> AsyncGenerator[Process]:
    (folder / "program.py").write_text(code)
    command = [sys.executable, "-m", "casty_trio", "node", "program:main", "--system=app", "--store=app.db", "--reload"]
    with (folder / "log").open("wb") as log:
        async with await anyio.open_process(command, cwd=folder, stdout=log, stderr=log) as supervisor:
            try:
                yield supervisor
            finally:
                with suppress(ProcessLookupError):
                    supervisor.kill()


async def node_of(folder: Path, version: str) -> int:
    await until((folder / version).exists)
    return int((folder / f"{version}.pid").read_text())


def save(folder: Path, version: str) -> None:
    (folder / "draft").write_text(PROGRAM.format(version))
    (folder / "draft").replace(folder / "program.py")  # one change, so that the node restarts only once


async def test_each_change_replaces_the_node_also_after_a_syntax_error(tmp_path: Path) -> None:
    async with reloading(tmp_path, "def main(") as supervisor:
        await until(lambda: "starts again when a file changes" in (tmp_path / "log").read_text())
        assert "SyntaxError" in (tmp_path / "log").read_text()
        save(tmp_path, "first")
        first = await node_of(tmp_path, "first")
        save(tmp_path, "second")
        second = await node_of(tmp_path, "second")
        assert not is_running(first)
        supervisor.terminate()
        assert await supervisor.wait() == 0
        assert not is_running(second)


async def test_node_ends_with_its_killed_supervisor(tmp_path: Path) -> None:
    async with reloading(tmp_path, PROGRAM.format("first")) as supervisor:
        node = await node_of(tmp_path, "first")
        supervisor.kill()
        await until(lambda: not is_running(node))


@pytest.mark.long
async def test_node_whose_import_never_ends_is_replaced(tmp_path: Path) -> None:
    async with reloading(tmp_path, PROGRAM.format("first") + "main(None); import time; time.sleep(100)"):
        first = await node_of(tmp_path, "first")
        save(tmp_path, "second")
        await node_of(tmp_path, "second")
        assert not is_running(first)
