"""The gateway in `examples/devices/`."""

import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import memory_stream_one_way_pair

from examples.devices.gateway import Device, spawn_devices
from tests.helpers.run_program import run_tests_of_a_user

EXAMPLE = Path(__file__).parents[2] / "examples/devices"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(EXAMPLE, tmp_path / "examples/devices")
    return tmp_path


def test_the_tests_of_the_example_pass(folder: Path) -> None:
    assert "5 passed" in run_tests_of_a_user(folder)


@pytest.mark.parametrize("fault", ["closed", "silent", "endless line"])
async def test_device_replaces_a_faulty_connection(fault, entity_system, autojump_clock):
    (faulty, first), (sound, second) = memory_stream_one_way_pair(), memory_stream_one_way_pair()
    connections = [first, second]
    await sound.send_all(b"7\n")
    if fault == "closed":
        await faulty.aclose()
    elif fault == "endless line":
        await faulty.send_all(b"1" * 2000)

    async def connect(address):
        return connections.pop(0)

    spawn_devices(entity_system, {"boiler": "10.0.0.5:4000"}, connect)
    device = entity_system.proxy(Device, "boiler")
    assert await device.latest() is None
    await trio.sleep(40 if fault == "silent" else 10)
    assert await device.latest() == 7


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
            async with running(folder, "-m", "examples.devices.node") as first:
                await wait_for_output(first, b"ready")
                async with running(folder, "-m", "examples.devices.client", "boiler") as client:
                    await wait_for_output(client, b"1.5\n")
                    async with running(folder, "-m", "examples.devices.node") as second:
                        await wait_for_output(second, b"ready")
                        first.terminate()
                        await wait_for_output(client, b"2.5\n")
            nursery.cancel_scope.cancel()
