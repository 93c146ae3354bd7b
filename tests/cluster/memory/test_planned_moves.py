"""With `ClusterMemory`, kept values, their timers and remembered ids travel with each planned move (D20)."""

from collections.abc import Sequence

import anyio
import pytest
import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, kept
from casty_trio._stores.records import StateCommit
from casty_trio._stores.sqlite.node_tables import NodeTables
from casty_trio.settings import LinkSettings
from casty_trio.stores import ClusterMemory
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.memory.counters import (
    IDS,
    Counter,
    Tickets,
    add_to_all,
    everyone,
    losses,
    memory_cluster,
    new_node,
    proxy,
    start,
)
from tests.helpers.internals import kept_in_memory
from tests.helpers.store_reports import store_report

SMALL_LINKS = LinkSettings(max_message=64 * 1024, queue=64 * 1024)
LARGE = bytes(range(256)) * 800

each_kind = pytest.mark.parametrize("entity_id", ["sharded", None])


class Document(Actor):
    content = kept(bytes)

    async def write(self) -> None:
        self.content = LARGE

    async def is_whole(self) -> bool:
        return self.content == LARGE


class Alarm(Actor):
    rang_at = kept(list[float], expire_after=30)

    async def set(self, delay: float) -> None:
        self.ctx.schedule_kept("ring", delay, self._ring)

    async def _ring(self) -> None:
        self.rang_at.append(trio.current_time())

    async def read(self) -> list[float]:
        return self.rang_at


def spawn(node: ClusteredActorSystem, cls: type[Actor], entity_id: str | None) -> None:
    node.spawn(Behaviors.singleton(cls) if entity_id is None else Behaviors.sharded(cls, num_shards=2))


def test_values_outlast_a_rolling_deploy_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """D20, for running and for passivated actors."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, nodes=2) as cluster:
            await add_to_all(cluster.nodes["node-1"])
            for each in everyone(cluster.nodes["node-1"])[1::2]:
                await each.rest()
            await cluster.roll()
            assert set(await add_to_all(cluster.nodes["node-1"])) == {2}
            assert not losses(caplog)

    simulate(scenario, seed=1)


@pytest.mark.anyio
async def test_values_move_over_real_connections() -> None:
    """D20."""
    async with ClusteredActorSystem("shop", port=0, store=ClusterMemory()) as old:
        start(old)
        await add_to_all(old)
        async with ClusteredActorSystem("shop", port=0, seed_nodes=[old.self_node.address], store="cluster-memory") as new:
            start(new)
            with anyio.fail_after(30):
                while new.health != "ready":  # noqa: ASYNC110
                    await anyio.sleep(0.01)
            await old.leave()
            assert set(await add_to_all(new)) == {2}


def test_join_takes_values_and_leaves_no_copy() -> None:
    """D20."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim) as cluster:
            await add_to_all(cluster.nodes["node-1"])
            await trio.sleep(6)
            await cluster.start("node-2")
            old, new = map(kept_in_memory, cluster.nodes.values())
            assert (len(old), len(new)) == (5, 4)
            assert set(await add_to_all(cluster.nodes["node-2"])) == {2}

    simulate(scenario, seed=1)


@each_kind
def test_timer_and_expiry_keep_their_times_in_a_move(entity_id: str | None) -> None:
    """D20."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Alarm, entity_id)) as cluster:
            await trio.sleep(5)  # so that the clocks of the two nodes' tables differ
            await proxy(cluster.nodes["node-1"], Alarm, entity_id).set(10)
            due = trio.current_time() + 10
            await cluster.start("node-2")
            await cluster.stop("node-1")
            await trio.sleep_until(due + 2)
            assert await proxy(cluster.nodes["node-2"], Alarm, entity_id).read() == [pytest.approx(due + 0.6, abs=0.6)]

            await cluster.start("node-1")
            await cluster.stop("node-2")
            assert kept_in_memory(cluster.nodes["node-1"])
            await trio.sleep_until(due + 34)
            assert not kept_in_memory(cluster.nodes["node-1"])

    simulate(scenario, seed=1)


def test_remembered_actor_starts_on_its_next_node() -> None:
    """D20."""
    starts: list[str] = []

    class Room(Actor):
        async def on_start(self) -> None:
            starts.append(self.ctx.cluster.node_id)

        async def enter(self) -> None:
            pass

    async def scenario(sim: Simulation) -> None:
        rooms = Behaviors.sharded(Room, num_shards=2, remember_entities=True)
        async with memory_cluster(sim, lambda node: node.spawn(rooms)) as cluster:
            await cluster.nodes["node-1"].proxy(Room, "lobby").enter()
            await cluster.start("node-2")
            await cluster.stop("node-1")
            await trio.sleep(1)

    simulate(scenario, seed=1)
    assert starts == ["node-1", "node-2"]


@each_kind
@pytest.mark.parametrize("breaks", [False, True])
def test_value_above_the_largest_message_travels_in_parts(entity_id: str | None, breaks: bool) -> None:
    """D20, also if the connection breaks between two parts."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Document, entity_id), settings=SMALL_LINKS) as cluster:
            await proxy(cluster.nodes["node-1"], Document, entity_id).write()
            await cluster.start("node-2")
            if breaks:
                sim.network.cut("node-1", "node-2", after=len(LARGE) // 2)
            await cluster.stop("node-1")
            assert await proxy(cluster.nodes["node-2"], Document, entity_id).is_whole()

    simulate(scenario, seed=1)


def test_parts_fit_the_largest_message_of_their_receiver() -> None:
    """D20."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Document, "a")) as cluster:
            await cluster.nodes["node-1"].proxy(Document, "a").write()
            async with new_node(sim, "small", settings=SMALL_LINKS) as small:
                spawn(small, Document, "a")
                await trio.sleep(2)
                await cluster.stop("node-1")
                assert await small.proxy(Document, "a").is_whole()

    simulate(scenario, seed=1)


def test_values_leave_room_for_tells_on_their_connection() -> None:
    class Archive(Actor):
        count = 0

        async def add(self, data: bytes) -> int:
            self.count += 1
            return self.count

    def start(node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(Document, num_shards=16))
        node.spawn(Behaviors.sharded(Archive, num_shards=1, proxy=node.node_id == "node-1"))

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, start, settings=SMALL_LINKS) as cluster:
            old = cluster.nodes["node-1"]
            for each in IDS:
                await old.proxy(Document, each).write()
            await cluster.start("node-2")
            sim.network.set_conditions(Conditions(delay=(0.0005, 0.0005), cut=0.0, rate=5e6, window=8_000))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.stop, "node-1")
                for _ in range(30):
                    old.tell(old.proxy(Archive, "main").add, bytes(2_000))
                    await trio.sleep(0.005)
            assert await cluster.nodes["node-2"].proxy(Archive, "main").add(b"") == 31

    simulate(scenario, seed=1)


def test_move_waits_for_the_last_save_of_a_failed_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    """D20. Such an actor ends before its save, which may wait behind those of many others."""
    commit = NodeTables.commit

    async def commit_late(tables: NodeTables, commits: Sequence[StateCommit]) -> list[bool]:
        await trio.sleep(0.3)
        return await commit(tables, commits)

    class Fragile(Counter):
        async def add_and_fail(self) -> None:
            self.count = 2
            self.ctx.start_soon(self._fail)

        async def _fail(self) -> None:
            raise KeyError

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Fragile, "a")) as cluster:
            fragile = cluster.nodes["node-1"].proxy(Fragile, "a")
            await fragile.add()
            await cluster.start("node-2")
            assert await fragile.where() == "node-1"
            monkeypatch.setattr(NodeTables, "commit", commit_late)
            await fragile.add_and_fail()
            await trio.sleep(0.01)
            await cluster.stop("node-1")
            assert await cluster.nodes["node-2"].proxy(Fragile, "a").add() == 3

    simulate(scenario, seed=1)


def test_leaving_host_of_a_singleton_waits_until_a_crashed_member_is_removed() -> None:
    """D20. No other node can claim the singleton before that."""

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Tickets, None)) as cluster:
            await cluster.nodes["node-1"].proxy(Tickets).add()
            await cluster.start("node-2", "node-3")
            cluster.crash("node-3")
            await cluster.stop("node-1")
            assert await cluster.nodes["node-2"].proxy(Tickets).add() == 2

    simulate(scenario, seed=1)


def test_metric_shows_the_bytes_of_the_values() -> None:
    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, lambda node: spawn(node, Document, "a")) as cluster:
            node = cluster.nodes["node-1"]
            await node.proxy(Document, "a").write()
            await trio.sleep(6)
            assert store_report(node).memory_bytes == pytest.approx(len(LARGE), rel=0.1)

    simulate(scenario, seed=1)
