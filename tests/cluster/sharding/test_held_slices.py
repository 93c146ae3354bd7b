"""A node sends the messages that it has held for a shard in slices, so that its other tasks keep running."""

from collections.abc import AsyncIterator
from itertools import pairwise

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource
from casty_trio.events import ShardHomeChanged
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.sharding.remembering_nodes import sharding_of

HELD = 1_000


class Journal(Actor):
    def __init__(self, lines: list[int]) -> None:
        self._lines = lines

    @resource
    async def _file(self) -> AsyncIterator[None]:
        yield
        await anyio.sleep(2)

    async def write(self, line: int) -> None:
        self._lines.append(line)


def release(next_host: str, lines_per_turn: int, *, leaves: bool = False) -> tuple[list[int], list[int]]:
    """Let n2 hold tells while a journal moves, and tell more while it releases them.

    Returns the lines of the journal, and how many tells n2 has held in each turn of its event loop.
    """
    lines = list[int]()
    held = list[int]()

    def host(system: ClusteredActorSystem) -> None:
        is_host = system.node_id in ("n1", next_host)
        system.spawn(Behaviors.sharded(Behaviors.of(Journal, lines), num_shards=1, proxy=not is_host))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=host) as nodes:
            await nodes.form("n1")
            await nodes.systems["n1"].proxy(Journal, "j").write(0)
            nodes.start(*sorted({"n2", next_host}))
            await nodes.wait_formed(*sorted({"n1", "n2", next_host}))
            sender = nodes.systems["n2"]
            journal = sender.proxy(Journal, "j")
            buffer = sharding_of(sender)._regions["Journal"].router.held
            sim.host("n1").terminate()
            await anyio.sleep(1)

            for line in range(1, HELD + 1):
                sender.tell(journal.write, line)
            assert buffer.count == HELD
            async with sender.events(ShardHomeChanged) as changes:
                await anext(changes)
            if leaves:
                sim.host("n2").terminate()
            while buffer.count:
                held.append(buffer.count)
                for _ in range(lines_per_turn):
                    line += 1
                    sender.tell(journal.write, line)
                await checkpoint()
            await anyio.sleep(5)
            assert lines == list(range(line + 1))

    run(scenario)
    return lines, held


@pytest.mark.parametrize("next_host", ["n2", "n3"], ids=["here", "elsewhere"])
def test_other_tasks_run_while_held_tells_are_released(next_host: str) -> None:
    _, held = release(next_host, 0)
    # Trio shuffles the tasks of each turn, so two slices of 100 can leave between two steps of another task.
    assert max(before - after for before, after in pairwise([HELD, *held, 0])) <= 200


@pytest.mark.parametrize("next_host", ["n2", "n3"], ids=["here", "elsewhere"])
def test_fast_sender_neither_overtakes_nor_outruns_the_release(next_host: str) -> None:
    """S2."""
    lines, held = release(next_host, 150)
    assert len(lines) > HELD + 150
    assert len(held) < 50


def test_last_node_handles_the_tells_that_it_is_releasing_when_it_stops() -> None:
    """S17."""
    lines, held = release("n2", 0, leaves=True)
    assert held
    assert len(lines) == HELD + 1


def test_last_node_handles_the_tells_that_it_is_releasing_when_it_leaves() -> None:
    lines = list[int]()

    def host(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(Behaviors.of(Journal, lines), num_shards=1))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=host) as nodes:
            await nodes.form("n1")
            await nodes.systems["n1"].proxy(Journal, "j").write(0)
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            last = nodes.systems["n2"]
            sim.host("n1").crash(reset=True)
            await anyio.sleep(1)
            for line in range(1, 5 * HELD):
                last.tell(last.proxy(Journal, "j").write, line)
            async with last.events(ShardHomeChanged) as changes:
                last.down("n1")
                await anext(changes)
            await last.leave()

    run(scenario)
    assert lines == list(range(5 * HELD))
