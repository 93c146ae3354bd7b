"""Clients tell sharded actors while real nodes restart: three nodes in turn, or the only one."""

import sys
import threading
from functools import partial
from pathlib import Path

import anyio
import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, SyncClient
from casty_trio.events import Disconnected
from tests.client.diary import DIARIES, tell
from tests.client.notebook import Index, Notebook
from tests.client.real_nodes import HOST, NAMES, ROOT, RealNodes
from tests.helpers.real_processes import until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGTERM")


def read_diaries(folder: Path) -> list[list[int]]:
    files = [folder / str(number) for number in range(DIARIES)]
    return [[int(line) for line in file.read_text().split()] if file.exists() else [] for file in files]


async def run_and_check_client(folder: Path, port: int) -> None:
    """Run the kind of client that the folder names. All its tells must arrive once and in order, without a warning."""
    await trio.Path(folder).mkdir(parents=True)
    command = [sys.executable, "-c", "from tests.client.diary import main; main()", folder.name, str(folder), str(port)]
    result = await trio.run_process(command, cwd=ROOT, capture_stdout=True, capture_stderr=True, check=False)
    assert result.stderr.decode() == ""
    count = int(result.stdout)
    await until(lambda: sum(map(len, read_diaries(folder))) >= count)
    assert read_diaries(folder) == [list(range(first, count, DIARIES)) for first in range(DIARIES)]


async def restart_with_clients(nodes: RealNodes, name: str, folders: list[Path]) -> None:
    """Restart a node. Its clients end at the worst moment, which is when the node sends them away."""
    async with ClusterClient([(HOST, nodes.ports[name])], "s") as observer, trio.open_nursery() as tasks:
        for folder in folders:
            tasks.start_soon(run_and_check_client, folder, nodes.ports[name])
        await until(lambda: all(all(read_diaries(folder)) for folder in folders))
        async with observer.events(Disconnected) as disconnections:
            tasks.start_soon(nodes.restart, name)
            await anext(disconnections)
        for folder in folders:
            await trio.Path(folder / "stop").touch()


async def test_each_tell_arrives_when_clients_restart_with_their_nodes(tmp_path: Path) -> None:
    """K10, S14."""
    nodes = RealNodes(tmp_path, "tests.client.diary:serve")
    async with nodes.running():
        for name in NAMES:
            await restart_with_clients(nodes, name, [tmp_path / f"clients of {name}" / kind for kind in ("async", "sync")])


async def test_sync_client_warns_of_its_tells_if_no_node_is_left(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """K10: the warning comes before `close` returns, so the end of the process cannot swallow it."""
    caplog.set_level("INFO", "casty_trio.client")
    async with ClusteredActorSystem("s") as node:
        client = SyncClient([node.address], "s")
        await trio.to_thread.run_sync(client.__enter__)
    await until(lambda: "the connection to" in caplog.text)
    await trio.to_thread.run_sync(client.run, partial(tell, tmp_path, 0))
    await trio.to_thread.run_sync(client.close)
    assert "unsent tells are dropped (1)" in caplog.text


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_restart_of_the_only_node_loses_no_tell_and_fails_no_call(
    loop: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """K10, S17."""
    monkeypatch.setenv("NOTEBOOKS", str(tmp_path))
    for name in ("Notebook", "Index"):
        await trio.Path(tmp_path, name).touch()
    nodes = RealNodes(tmp_path, "tests.client.notebook:serve", names=["n1"], loop=loop)
    has_started, has_restarted = threading.Event(), threading.Event()

    async def use_node() -> None:
        async with ClusterClient([(HOST, nodes.ports["n1"])], "s") as client:
            actors = [client.proxy(Notebook, "a"), client.proxy(Index)]
            for actor in actors:
                await actor.read()

            count = 0
            async with anyio.create_task_group() as calls:
                while not has_restarted.is_set():
                    for actor in actors:
                        client.tell(actor.add, count)
                        calls.start_soon(actor.read)
                    count += 1
                    await anyio.sleep(0.05)
                    has_started.set()
            assert [await actor.read() for actor in actors] == [list(range(count))] * 2

    async with nodes.running(), trio.open_nursery() as tasks:
        tasks.start_soon(trio.to_thread.run_sync, partial(anyio.run, use_node, backend=loop))
        try:
            await until(has_started.is_set)
            await nodes.restart("n1")
        finally:
            has_restarted.set()
