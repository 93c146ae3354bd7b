"""The files that the guides for sharding, clients and testing show: a gateway for TCP devices, and the tests of a user."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.docs.blocks import blocks

GUIDES = Path(__file__).parents[2] / "docs/how-to"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with each block that has a file name as its title. Blocks with the same title continue one file."""
    for name in ("shard-behaviours.md", "connect-a-client.md", "test-actors.md"):
        lines = (GUIDES / name).read_text(encoding="utf-8").splitlines()
        for block in blocks(GUIDES / name):
            title = lines[block.line - 1].partition("title=")[2].strip('"')
            if title:
                with (tmp_path / title).open("a", encoding="utf-8") as file:
                    file.write(f"{block.code}\n\n")
    return tmp_path


def test_the_tests_of_the_guide_pass(folder: Path) -> None:
    # With nox, the folder can be inside the repository. An empty file keeps pytest from reading our settings there.
    (folder / "pytest.ini").touch()
    # The other installed plugins are not needed, and importing them takes longer than the tests.
    # The options of the outer run must not select among these tests.
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_trio.plugin", "-p", "_casty_trio_pytest"]
    result = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert "9 passed" in result.stdout, result.stdout


@asynccontextmanager
async def running(folder: Path, *arguments: str) -> AsyncIterator[trio.Process]:
    process = await trio.lowlevel.open_process([sys.executable, *arguments], cwd=folder, stdout=subprocess.PIPE)
    assert process.stdout is not None
    async with process.stdout:
        try:
            yield process
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()


async def wait_for_output(process: trio.Process, text: bytes) -> None:
    assert process.stdout is not None
    output = b""
    while text not in output:
        chunk = await process.stdout.receive_some()
        assert chunk, output
        output += chunk


async def test_client_reads_on_after_the_node_of_its_device_has_left(folder: Path) -> None:
    connections = 0

    async def send_number_of_connection(connection: trio.SocketStream) -> None:
        nonlocal connections
        connections += 1
        frames = f"garbage\n{connections}.5\n".encode()
        try:
            while True:
                await connection.send_all(frames)
                await trio.sleep(0.2)
        except trio.BrokenResourceError:
            return

    with trio.fail_after(90):
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(partial(trio.serve_tcp, send_number_of_connection, 0, host="127.0.0.1"))
            addresses = {"boiler": f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"}
            await trio.Path(folder / "devices.json").write_text(json.dumps(addresses))
            async with running(folder, "node.py") as first:
                await wait_for_output(first, b"ready")
                async with running(folder, "client.py", "boiler") as client:
                    await wait_for_output(client, b"1.5\n")
                    async with running(folder, "node.py") as second:
                        await wait_for_output(second, b"ready")
                        first.terminate()
                        await wait_for_output(client, b"2.5\n")
            nursery.cancel_scope.cancel()
