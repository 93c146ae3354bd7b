"""Real processes that offer a service restart in turn, or one is killed, while clients call it."""

import itertools
import threading
from functools import partial

import anyio
import pytest
import trio

from casty_trio import ClusterClient, SyncClient
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.rolling.test_rolling_restart import TIMEOUT
from tests.cluster.rolling.tills import TILL, Till, target_of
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


async def send_backlog(ports: list[int], labels: list[str]) -> None:
    """Send more work than three instances do in their grace periods. A call that fails raises."""
    async with ClusterClient([(child.HOST, port) for port in ports], child.NAME) as client:
        async with client.subscribe(TILL) as listings:
            while len((await anext(listings)).instances) < 3:
                pass

        till = client.proxy(Till, TILL, call_timeout=120)
        async with anyio.create_task_group() as group:
            for told, called in zip(labels[::2], labels[1::2], strict=True):
                client.tell(till.charge, told, 0.5)
                group.start_soon(till.charge, called, 0.5)


@pytest.mark.long
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_restart_of_each_instance_runs_its_backlog_exactly_once(loop: str) -> None:
    """R3."""
    labels = [str(number) for number in range(240)]

    async with processes(3, module="tests.cluster.rolling.tills") as nodes:
        names = list(nodes.nodes)

        def handled() -> list[str]:
            return [label for node in nodes.nodes.values() for label in node.handled]

        for name in names:
            await nodes.start(name, names, loop=loop)
        await nodes.agreed(*names, within=TIMEOUT)

        run_client = partial(anyio.run, send_backlog, [node.port for node in nodes.nodes.values()], labels, backend=loop)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, run_client)
            await nodes.wait(lambda: len(handled()) > 3, TIMEOUT, "the backlog")
            for name in names:
                assert len(handled()) < len(labels) - 60
                await nodes.say(name, "leave")
                await nodes.wait(partial(lambda name: name in nodes.ended, name), TIMEOUT, f"{name} to end")
                await nodes.start(name, names, loop=loop)
                await nodes.agreed(*names, within=TIMEOUT)

        await nodes.wait(lambda: len(handled()) >= len(labels), 120, "the last tells")
        assert sorted(handled()) == sorted(labels)


KINDS = ("key", "sharded", "singleton")


async def call_marked_until(done: threading.Event, ports: list[int]) -> None:
    """Keep marked calls of each kind open: from a client, from the nodes, and from a `SyncClient`. A failure raises."""
    addresses = [(child.HOST, port) for port in ports]
    labels = map(str, itertools.count())

    async def keep_calling(kind: str, *, from_node: bool) -> None:
        while not done.is_set():
            label = next(labels)
            if from_node:
                await client.proxy(Till, TILL).relay(kind, label)
            else:
                await client.proxy(*target_of(kind, label)).price(label)

    def keep_calling_in_thread(kind: str) -> None:
        with SyncClient(addresses, child.NAME) as sync_client:
            while not done.is_set():
                label = next(labels)
                sync_client.proxy(*target_of(kind, label)).call(Till.price, label)

    async with ClusterClient(addresses, child.NAME) as client, anyio.create_task_group() as group:
        for kind in KINDS * 4:
            group.start_soon(partial(keep_calling, kind, from_node=False))
            group.start_soon(partial(keep_calling, kind, from_node=True))
            group.start_soon(anyio.to_thread.run_sync, keep_calling_in_thread, kind)


@pytest.mark.long
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_killed_node_fails_no_marked_call(loop: str) -> None:
    """R4. The killed node is the oldest, so it has the singleton and the coordinator of the shards."""
    done = threading.Event()

    async with processes(3, module="tests.cluster.rolling.tills") as nodes:
        names = list(nodes.nodes)
        for count, name in enumerate(names, 1):
            await nodes.start(name, names[:1], loop=loop)
            await nodes.agreed(*names[:count], within=TIMEOUT)

        run_clients = partial(anyio.run, call_marked_until, done, [node.port for node in nodes.nodes.values()], backend=loop)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, run_clients)
            try:
                await nodes.wait(lambda: all(len(each.handled) > 50 for each in nodes.nodes.values()), TIMEOUT, "load")
                await nodes.kill("n1")
                await nodes.agreed("n2", "n3", within=TIMEOUT)
            finally:
                done.set()

        assert set(nodes.nodes["n1"].handled) & {*nodes.nodes["n2"].handled, *nodes.nodes["n3"].handled}
