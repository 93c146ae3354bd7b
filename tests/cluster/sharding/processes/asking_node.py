"""A member without entities that asks the entities of all other nodes, and measures the times of their replies."""

import math
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping
from contextlib import asynccontextmanager

import trio

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio._base.settings import load_settings
from casty_trio.errors import AskError
from tests.cluster.membership.chaos.child import HOST, NAME
from tests.cluster.membership.chaos.processes import ChaosError, Processes
from tests.cluster.sharding.processes.items import NUM_SHARDS, ROLE, SHARD_TYPE, Touch, item
from tests.helpers.internals import entity_home, shard_homes

__all__ = ["AskCounts", "AskingNode", "percentile", "start_asking_node"]

ASK_TIMEOUT = 10.0
"""Timeout of each ask, in seconds."""
RECOVERY_ASK_TIMEOUT = 5.0
"""Timeout of asks that measure the recovery of an entity, in seconds. A shorter one would fail on slow machines."""
RECOVERY_ASK_INTERVAL = 2.0
"""Seconds between two asks that measure the recovery of an entity."""
FORMING_TIMEOUT = 60.0
CALLERS = 64


def percentile(figures: Iterable[float], part: float) -> float:
    """The smallest figure that is not exceeded by this part of all figures.

    Example:
        >>> percentile([3.0, 1.0, 2.0, 4.0], 0.5), percentile([1.0], 0.99)
        (2.0, 1.0)
    """
    ordered = sorted(figures)
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)]


class AskCounts:
    """The outcomes of asks.

    Attributes:
        replied: the number of replies.
        failed: the number of failures, by the class of the error.
        longest: the time until the slowest reply, in seconds.
    """

    def __init__(self) -> None:
        self.replied: int = 0
        self.failed: Counter[str] = Counter()
        self.longest: float = 0.0

    @property
    def failures(self) -> int:
        """The number of all failures."""
        return self.failed.total()


class AskingNode:
    """The member that sends the asks; see `start_asking_node`.

    Attributes:
        system: its actor system.
        entities: the ids of all entities.
    """

    def __init__(self, system: ClusteredActorSystem, count: int) -> None:
        self.system = system
        self.entities: tuple[str, ...] = tuple(f"item-{number}" for number in range(count))
        sharded = Behaviors.sharded(item, num_shards=NUM_SHARDS, role=ROLE, proxy=True)
        self._items: ActorRef[ShardEnvelope[Touch]] = system.spawn(sharded, SHARD_TYPE)

    @property
    def coordinator(self) -> str:
        """The node that coordinates the type: the oldest host."""
        return self.system.report().type(SHARD_TYPE).coordinator

    def homes(self) -> dict[str, str]:
        """The node of each entity whose shard has a known host."""
        found = {entity: entity_home(self.system, SHARD_TYPE, entity) for entity in self.entities}
        return {entity: home.node_id for entity, home in found.items() if home is not None}

    async def wait_spread(self, names: Collection[str], within: float) -> None:
        """Wait until these nodes host all shards, and no other node hosts one.

        Raises:
            ChaosError: this took longer than `within` seconds.
        """
        wanted = set(names)
        with trio.move_on_after(within):
            while self._hosts() != wanted:  # noqa: ASYNC110 - another task brings it about
                await trio.sleep(0.1)
            return
        raise ChaosError(f"after {within:g} s {self._hosts()} have shards, and not {names}")

    def _hosts(self) -> set[str]:
        """The nodes that host shards; "" stands for shards without a host."""
        return {home.node_id if home is not None else "" for home in shard_homes(self.system, SHARD_TYPE)}

    async def touch(self, entity: str, timeout: float = ASK_TIMEOUT) -> int:
        """Ask an entity."""
        count: int = await self.system.ask(self._items, lambda r: ShardEnvelope(entity, Touch(r)), timeout=timeout)
        return count

    async def touch_all(self) -> None:
        """Ask all entities, which starts them."""
        waiting = iter(self.entities)

        async def call() -> None:
            for entity in waiting:
                await self.touch(entity)

        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(call)

    @asynccontextmanager
    async def load(self, rate: float) -> AsyncGenerator[AskCounts]:
        """Ask one entity after the other during the `async with` block, then wait for all replies.

        Parameters:
            rate: the number of asks per second.
        """
        counts, stopped = AskCounts(), trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_repeatedly, rate, counts, stopped)
            yield counts
            stopped.set()

    async def _ask_repeatedly(self, rate: float, counts: AskCounts, stopped: trio.Event) -> None:
        started_at, number = trio.current_time(), 0
        async with trio.open_nursery() as nursery:
            while not stopped.is_set():
                due = math.ceil((trio.current_time() - started_at) * rate)
                for each in range(number, due):
                    nursery.start_soon(self._count, self.entities[each * 7919 % len(self.entities)], counts)
                number = max(number, due)
                await trio.sleep(0.02)

    async def _count(self, entity: str, counts: AskCounts) -> None:
        started_at = trio.current_time()
        try:
            await self.touch(entity)
        except AskError as error:
            counts.failed[type(error).__name__] += 1
        else:
            counts.replied += 1
            counts.longest = max(counts.longest, trio.current_time() - started_at)

    async def recovery_times(self, entities: Collection[str], started_at: float, within: float) -> Mapping[str, float]:
        """Ask each of these entities until it replies. Return the seconds from `started_at` to its first reply.

        Raises:
            ChaosError: some entities did not reply within `within` seconds.
        """
        found: dict[str, float] = {}

        async def ask(entity: str) -> None:
            while entity not in found:
                asked = trio.current_time()
                try:
                    await self.touch(entity, RECOVERY_ASK_TIMEOUT)
                except AskError:
                    await trio.sleep_until(asked + RECOVERY_ASK_INTERVAL)
                else:
                    found[entity] = trio.current_time() - started_at

        with trio.move_on_after(within):
            async with trio.open_nursery() as nursery:
                for entity in entities:
                    nursery.start_soon(ask, entity)
                    await trio.sleep(RECOVERY_ASK_INTERVAL / len(entities))
        if len(found) < len(entities):
            raise ChaosError(f"{len(entities) - len(found)} of {len(entities)} entities do not reply after {within:g} s")
        return found


@asynccontextmanager
async def start_asking_node(
    cluster: Processes, count: int, settings: dict[str, dict[str, object]]
) -> AsyncGenerator[AskingNode]:
    """Start the asking node for a running cluster, and start all entities by an ask."""
    seeds = [(HOST, node.port) for node in cluster.nodes.values()]
    async with ClusteredActorSystem(NAME, HOST, 0, "front", seed_nodes=seeds, settings=load_settings(settings)) as system:
        asker = AskingNode(system, count)
        await system.wait_for(1 + len(seeds), timeout=FORMING_TIMEOUT)
        await asker.wait_spread(cluster.all_names, FORMING_TIMEOUT)
        await asker.touch_all()
        yield asker
