"""Clusters whose entities are remembered in a store that survives the nodes."""

from collections.abc import AsyncGenerator, Collection, Iterable
from contextlib import asynccontextmanager
from typing import Any

import trio

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, Settings, ShardEnvelope
from casty_trio._cluster.sharding.service import ShardingService
from casty_trio.settings import EntitySettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.cluster.sharding.recorded_entities import Diary, Msg, Record
from tests.cluster.sharding.stores import FaultyStore
from tests.helpers.internals import services_of

SHARDS = 8
IDS = [f"{number}" for number in range(40)]
Region = ActorRef[ShardEnvelope[Msg]]


class RememberingCluster:
    """A cluster with the sharded type "cart" on all nodes.

    Attributes:
        cluster: the simulated cluster.
        store: the store of all nodes.
        diaries: the records of the entities, by node, since its last start.
        regions: the refs of the type, by node.
    """

    def __init__(self, nodes: Cluster, store: FaultyStore, sharded: dict[str, Any]) -> None:
        self.cluster = nodes
        self.store = store
        self.diaries: dict[str, Diary] = {}
        self.regions: dict[str, Region] = {}
        self._sharded = sharded

    def spawn(self, system: ClusteredActorSystem) -> None:
        """Spawn the type on a node that has started."""
        diary = self.diaries[system.node_id] = Diary()
        arguments: dict[str, Any] = {"num_shards": SHARDS, "remember_entities": True, **self._sharded}
        self.regions[system.node_id] = system.spawn(Behaviors.sharded(diary.behavior, **arguments), "cart")

    def start(self, *names: str, **keywords: Any) -> None:
        """Start nodes."""
        for name in names:
            self.cluster.errors.pop(name, None)  # the error of an earlier start
        self.cluster.start(*names, on_start=self.spawn, **keywords)

    async def form(self, *names: str) -> None:
        """Start the nodes one after the other, and wait until the shards stop moving."""
        self.start(names[0])
        await self.cluster.wait_formed(names[0])
        for name in names[1:]:  # one after the other, so that the order of their ages is known
            self.start(name)
            await self.cluster.wait_formed(*names[: names.index(name) + 1])
        await trio.sleep(15)

    def send(self, node: str, ids: Iterable[str] = IDS, **options: Any) -> None:
        """Send a message to each of these entities."""
        for number, each in enumerate(ids):
            self.regions[node].tell(ShardEnvelope(each, Record(number, **options)))

    def crash(self, *names: str) -> None:
        """Crash nodes without any notice, as `kill -9` does."""
        for name in names:
            self.cluster.sim.host(name).crash()
            del self.diaries[name], self.regions[name]

    async def leave(self, name: str) -> None:
        """Shut a node down in order."""
        self.cluster.sim.host(name).terminate()
        assert await self.cluster.wait_ended(name) is None
        del self.cluster.errors[name], self.diaries[name], self.regions[name]

    @property
    def living(self) -> dict[str, str]:
        """The node of each running entity. Fails if an entity runs twice (S1)."""
        found: dict[str, str] = {}
        for name, diary in self.diaries.items():
            for each, _ in diary.living:
                assert each not in found, f"S1: {each} runs on {name} and {found[each]}"
                found[each] = name
        return found

    async def wait_living(self, ids: Collection[str], within: float = 60.0) -> None:
        """Wait until exactly these entities run."""
        with trio.move_on_after(within):
            while set(self.living) != set(ids):  # noqa: ASYNC110 - several nodes have to bring it about
                await trio.sleep(0.1)
        assert sorted(self.living) == sorted(ids)


def sharding_of(system: ClusteredActorSystem) -> ShardingService:
    """The sharding service of a node."""
    return services_of(system).sharding


@asynccontextmanager
async def remembering_nodes(
    sim: Simulation,
    settings: EntitySettings | None = None,
    **sharded: Any,
) -> AsyncGenerator[RememberingCluster]:
    """Nodes that end with the `async with` block. Downed nodes join again."""
    arguments, store = Settings(entities=settings or EntitySettings()), FaultyStore()
    async with cluster(sim, settings=arguments, on_downed="rejoin", store=store) as nodes:
        yield RememberingCluster(nodes, store, sharded)
