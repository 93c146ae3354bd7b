"""A node sends the messages that it has held for a singleton in slices, so that its other tasks keep running."""

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import Behaviors, ClusteredActorSystem
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.sharding.test_held_slices import Journal
from tests.helpers.internals import services_of

HELD = 2_000


class Pages(Journal):
    async def add(self, page: bytes) -> None:
        await self.write(len(page))


def release(sender_name, lines_per_turn=0):
    """Let a node hold tells while the journal moves from n1 to n2, and tell more while it releases them.

    Returns in how many turns of the event loop this node has released tells.
    """
    lines, counts = [], set()

    def host(system):
        system.spawn(Behaviors.singleton(Behaviors.of(Journal, lines)))

    async def scenario(sim):
        async with cluster(sim, on_start=host) as nodes:
            await nodes.form("n1")
            for names in (["n1", "n2"], ["n1", "n2", "n3"]):
                nodes.start(names[-1])
                await nodes.wait_formed(*names)
            sender = nodes.systems[sender_name]
            manager = services_of(sender).singletons._routed["Journal"]
            held = manager.router._held
            sim.host("n1").terminate()
            await anyio.sleep(1)

            for line in range(HELD):
                sender.tell(sender.proxy(Journal).write, line)
            while held.count == HELD:
                await manager._changed.wait()
            while held.count:
                counts.add(held.count)
                for _ in range(lines_per_turn):
                    line += 1
                    sender.tell(sender.proxy(Journal).write, line)
                await checkpoint()
            await anyio.sleep(5)
            assert lines == list(range(line + 1))

    run(scenario)
    return len(counts)


@pytest.mark.parametrize("sender", ["n1", "n2", "n3"], ids=["old host", "new host", "other node"])
def test_held_tells_leave_in_slices_ahead_of_newer_ones(sender):
    """S12."""
    assert 2 <= release(sender, lines_per_turn=50) < 20


def test_tells_keep_their_order_if_the_singleton_moves_on_during_their_release():
    """S12."""
    lines, refs = [], {}

    async def scenario(sim):
        has_started = anyio.Event()

        async def write(ctx, line: int) -> None:
            lines.append(line)
            if line == 0:
                has_started.set()
            if line <= 0:
                await anyio.sleep(2)

        def host(system):
            refs[system.node_id] = system.spawn(Behaviors.singleton(Behaviors.receive(write)), "journal")

        async with cluster(sim, on_start=host) as nodes:
            await nodes.form("n1")
            for names in (["n1", "n2"], ["n1", "n2", "n3"]):
                nodes.start(names[-1])
                await nodes.wait_formed(*names)
            for line in range(-1, 4_000):
                refs["n1"].tell(line)
            await anyio.sleep(1)
            await nodes.systems["n1"].stop(refs["n1"])
            await has_started.wait()
            await nodes.systems["n2"].stop(refs["n2"])
            await anyio.sleep(2)
            assert lines == list(range(-1, 4_000))

    run(scenario)


def test_next_host_starts_as_soon_as_it_has_a_long_queue():
    """The removal of the old host must not overtake its release, which travels behind the queue."""
    lines = []

    async def scenario(sim):
        async with cluster(sim, on_start=lambda node: node.spawn(Behaviors.singleton(Behaviors.of(Pages, lines)))) as nodes:
            await nodes.form("n1", "n2")
            await nodes.systems["n1"].proxy(Pages).write(0)
            sim.host("n1").terminate()
            await anyio.sleep(1)
            for _ in range(100):
                nodes.systems["n1"].tell(nodes.systems["n1"].proxy(Pages).add, bytes(100_000))
            await anyio.sleep(2.5)
            assert len(lines) == 101

    run(scenario)


@pytest.mark.anyio
async def test_only_node_handles_the_tells_that_it_is_releasing_when_it_stops(autojump_clock):
    """S17. The tells wait for the restart of the singleton."""
    lines = []
    first_line = anyio.Event()

    def write(ctx, line: int) -> None:
        if line < 0:
            raise RuntimeError("the disk is full")
        lines.append(line)
        first_line.set()

    async with ClusteredActorSystem("shop", "127.0.0.1", 0) as system:
        journal = system.spawn(Behaviors.singleton(Behaviors.receive(write)), "journal")
        journal.tell(-1)
        await anyio.sleep(0.01)
        for line in range(5_000):
            journal.tell(line)
        await first_line.wait()
        await system.leave()
    assert lines == list(range(5_000))
