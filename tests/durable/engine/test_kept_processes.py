"""`kept` values on real nodes under load, through a rolling deploy and ``kill -9``.

The variable ``KEPT_ACTORS`` sets the number of actors.
"""

import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._cli.state import create_store
from casty_trio.errors import AskError
from tests.durable.engine.kept_meter import SAVE_EVERY, Meter, Session
from tests.stores.postgres import postgres_server

IDS = [f"m{number}" for number in range(int(os.environ.get("KEPT_ACTORS", "200")))]
CALLERS = 32

COMMIT_TIME = 1.0
"""Seconds for a save on a busy machine."""


@pytest.fixture(params=["sqlite", "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield str(tmp_path / "plant.db")
    else:
        with postgres_server() as server:
            yield server.get_uri()


def start_node(stack: ExitStack, store: str, loop: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "casty_trio", "node", "tests.durable.engine.kept_meter:spawn", "--system", "plant"]
    command += ["--store", store, "--loop", loop]
    node = stack.enter_context(subprocess.Popen(command, cwd=Path(__file__).parents[3], stdout=subprocess.PIPE, text=True))
    stack.callback(node.kill)
    assert node.stdout is not None
    assert " runs at " in node.stdout.readline()
    return node


class Load:
    """Adds 1 to each meter in turn, and records when each call was confirmed."""

    def __init__(self, client: ClusterClient) -> None:
        self.client = client
        self.confirmed = defaultdict[str, list[float]](list)
        self.failed = defaultdict[str, int](int)
        self.is_running = False

    async def _call(self, ids: list[str]) -> None:
        while self.is_running:
            for each in ids:
                try:
                    await self.client.proxy(Meter, each).add(1)
                    self.confirmed[each].append(time.monotonic())
                except AskError:
                    self.failed[each] += 1
                await trio.sleep(0.02)

    def start(self, nursery: trio.Nursery) -> None:
        self.is_running = True
        for first in range(CALLERS):
            nursery.start_soon(self._call, IDS[first::CALLERS])

    async def wait_for_all_ids(self) -> None:
        while len(self.confirmed) < len(IDS):  # noqa: ASYNC110
            await trio.sleep(0.1)

    async def read(self) -> dict[str, int]:
        values: dict[str, int] = {}

        async def read(ids: list[str]) -> None:
            for each in ids:
                while each not in values:
                    with suppress(AskError):
                        values[each] = await self.client.proxy(Meter, each).add(0)

        async with trio.open_nursery() as nursery:
            for first in range(CALLERS):
                nursery.start_soon(read, IDS[first::CALLERS])
        return values


async def deploy(stack: ExitStack, store: str, nodes: list[subprocess.Popen[str]], load: Load) -> None:
    async with trio.open_nursery() as nursery:
        load.start(nursery)
        await load.wait_for_all_ids()
        for loop in ("trio", "asyncio"):
            nodes.append(await trio.to_thread.run_sync(start_node, stack, store, loop))
            nodes[0].terminate()
            assert await trio.to_thread.run_sync(nodes.pop(0).wait) == 0
        load.is_running = False
    assert load.failed == {}
    assert await load.read() == {each: len(load.confirmed[each]) for each in IDS}


async def crash(node: subprocess.Popen[str], load: Load) -> None:
    async with trio.open_nursery() as nursery:
        load.start(nursery)
        await trio.sleep(3 * SAVE_EVERY)
        node.kill()
        killed_at = time.monotonic()
        load.is_running = False

    lost = 0
    for each, value in (await load.read()).items():
        confirmed = load.confirmed[each]
        recent = [at for at in confirmed if killed_at - SAVE_EVERY - COMMIT_TIME < at < killed_at + COMMIT_TIME]
        assert len(confirmed) - len(recent) <= value <= len(confirmed) + load.failed[each]
        lost += max(0, len(confirmed) - value)
    print(f"{len(IDS)} actors, {sum(map(len, load.confirmed.values()))} changes; the crash has lost {lost}")


async def expire(store: str, client: ClusterClient) -> None:
    await client.proxy(Session, "token").log_in("ann")
    rows = create_store(store)
    await rows.open_read_only()
    try:
        with trio.fail_after(30):
            while (row := await rows.read("Session", "token")) is None or row.state is not None:  # noqa: ASYNC110
                await trio.sleep(0.2)
    finally:
        await rows.close()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_deploy_loses_nothing_and_a_crash_only_the_last_seconds(store: str) -> None:
    """D17, D18."""

    async def main(stack: ExitStack) -> None:
        async with ClusterClient(system_name="plant", store=store) as client:
            load = Load(client)
            await deploy(stack, store, nodes, load)
            await expire(store, client)
            await crash(nodes[0], load)

    with ExitStack() as stack:
        nodes = [start_node(stack, store, loop) for loop in ("trio", "asyncio")]
        trio.run(main, stack)
