"""Real processes that offer a service restart in turn, while a client calls the service by its key."""

import itertools
import threading
from functools import partial

import anyio
import pytest
import trio

from casty_trio import ClusterClient
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.rolling.test_rolling_restart import TIMEOUT
from tests.cluster.rolling.tills import TILL, Till
from tests.helpers.long_cases import long_after


async def call_until(done: threading.Event, ports: list[int], replied: list[str]) -> None:
    """Keep eight calls open. A call that fails raises."""
    labels = map(str, itertools.count())

    async def keep_calling(till: Till) -> None:
        while not done.is_set():
            await till.charge(label := next(labels))
            replied.append(label)

    async with (
        ClusterClient([(child.HOST, port) for port in ports], child.NAME) as client,
        anyio.create_task_group() as group,
    ):
        for _ in range(8):
            group.start_soon(keep_calling, client.proxy(Till, TILL))


@pytest.mark.parametrize(("loop", "count"), long_after(2, [("trio", 3), ("asyncio", 1), ("asyncio", 3), ("trio", 1)]))
async def test_restart_of_each_instance_fails_no_call_and_repeats_none(loop: str, count: int) -> None:
    """R3. The nodes and the client run on ``loop``. With one node, the calls wait until it is back."""
    done = threading.Event()
    replied: list[str] = []

    async with processes(count, module="tests.cluster.rolling.tills") as nodes:
        names = list(nodes.nodes)

        def handled() -> list[str]:
            return [label for node in nodes.nodes.values() for label in node.handled]

        async def wait_busy(name: str) -> None:
            node = nodes.nodes[name]
            enough = len(node.handled) + 50
            await nodes.wait(lambda: len(node.handled) > enough, TIMEOUT, f"{name} to be busy")

        for name in names:
            await nodes.start(name, names, loop=loop)
        await nodes.agreed(*names, within=TIMEOUT)

        run_client = partial(
            anyio.run, call_until, done, [node.port for node in nodes.nodes.values()], replied, backend=loop
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, run_client)
            try:
                for name in names:
                    await wait_busy(name)
                    await nodes.say(name, "leave")
                    await nodes.wait(partial(lambda name: name in nodes.ended, name), TIMEOUT, f"{name} to end")
                    await nodes.start(name, names, loop=loop)
                    await nodes.agreed(*names, within=TIMEOUT)
                    await wait_busy(name)
            finally:
                done.set()

        await nodes.wait(lambda: len(handled()) >= len(replied), TIMEOUT, "the reports of the last calls")
        assert sorted(handled()) == sorted(replied)
