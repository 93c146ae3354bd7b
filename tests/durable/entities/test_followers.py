"""``follow`` in a simulated cluster, on nodes and clients."""

from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import anyio
import pytest
from anyio.abc import TaskGroup

from casty_trio import Behavior, Behaviors, ClusterClient, ClusteredActorSystem, Settings
from casty_trio._durable.entities.messages import ReadEvents
from casty_trio.actors import Env
from casty_trio.errors import RequestRefusedError
from casty_trio.settings import AccessSettings, ClientSettings
from casty_trio.testing import Simulation, simulate
from tests.durable.entities.statements import CountingStore, Line, Statement, collect
from tests.helpers.internals import entity_home

PORT: Final = 25_520
NAMES: Final = ("n1", "n2", "n3")


class Cluster:
    """Three nodes. The first one serves nothing, so it stays while the others fail."""

    def __init__(self, sim: Simulation, tasks: TaskGroup, settings: Settings | None) -> None:
        self.sim = sim
        self.tasks = tasks
        self.store = CountingStore()
        self.systems: dict[str, ClusteredActorSystem] = {}
        self._settings = settings

    async def run(self, env: Env, name: str) -> None:
        seeds = [(each, PORT) for each in NAMES]
        async with ClusteredActorSystem(
            "bank", name, PORT, name, seed_nodes=seeds, insecure=True, env=env, store=self.store, settings=self._settings
        ) as system:
            if name != "n1":
                system.serve(Statement)
            self.systems[name] = system
            await self.sim.host(name).wait_terminated()

    def client(self, contact: str, settings: ClientSettings | None = None) -> ClusterClient:
        return ClusterClient([(contact, PORT)], "bank", env=self.sim.env("client"), settings=settings)

    @property
    def home(self) -> str:
        member = entity_home(self.systems["n1"], "Statement", "ann")
        assert member is not None
        return member.node_id


@asynccontextmanager
async def started(sim: Simulation, settings: Settings | None = None) -> AsyncGenerator[Cluster]:
    async with anyio.create_task_group() as tasks:
        cluster = Cluster(sim, tasks, settings)
        for name in NAMES:
            tasks.start_soon(sim.host(name).run, cluster.run)
        await anyio.sleep(8)
        yield cluster
        tasks.cancel_scope.cancel()


async def leave(cluster: Cluster) -> None:
    host = cluster.sim.host(cluster.home)
    host.terminate()
    with anyio.fail_after(3):  # followers do not delay it
        await host.wait_ended()


async def crash(cluster: Cluster) -> None:
    cluster.sim.host(cluster.home).crash()


async def lose_store(cluster: Cluster) -> None:
    undo = [cluster.sim.host(name).lose_store() for name in NAMES]
    await anyio.sleep(3)
    for each in undo:
        each()


async def disconnect(cluster: Cluster) -> None:
    cluster.sim.network.take_off("client", refusing=True)
    await anyio.sleep(3)
    cluster.sim.network.put_back("client")


async def follow_through(fault: Callable[[Cluster], Coroutine[Any, Any, None]], sim: Simulation) -> None:
    async with started(sim) as cluster, cluster.client(cluster.home) as client:
        node = cluster.systems["n1"]
        ann, of_node, of_client = node.entity(Statement, "ann", call_timeout=60), list[Any](), list[Any]()
        cluster.tasks.start_soon(collect, node.follow(ann, Line), of_node)
        cluster.tasks.start_soon(collect, client.follow(client.entity(Statement, "ann"), Line), of_client)
        for amount in range(20):
            if amount == 10:
                cluster.tasks.start_soon(fault, cluster)
            await ann.add([amount])
            await anyio.sleep(sim.rng("pauses").random() / 10)
        await anyio.sleep(15)  # much less than the time after which a follower asks again
        await ann.add([20])
        await anyio.sleep(0.1)
        assert of_node == of_client == [(amount + 1, Line(amount)) for amount in range(21)]


@pytest.mark.parametrize("fault", [leave, crash, lose_store, disconnect])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
def test_followers_get_each_event_once_and_in_order(
    fault: Callable[[Cluster], Coroutine[Any, Any, None]], seed: int
) -> None:
    """E4."""
    simulate(partial(follow_through, fault), seed=seed)


def test_idle_follower_goes_with_its_shard_to_a_new_node() -> None:
    """E4."""

    async def scenario(sim: Simulation) -> None:
        async with started(sim) as cluster:
            node, found = cluster.systems["n1"], list[Any]()
            ids = [f"id-{number}" for number in range(20)]
            for each in ids:
                cluster.tasks.start_soon(collect, node.follow(node.entity(Statement, each), Line), found)
            await anyio.sleep(1)
            node.serve(Statement)
            await anyio.sleep(10)
            assert node.report().type("Statement").shards
            for each in ids:
                await node.entity(Statement, each).add([1])
            await anyio.sleep(0.1)
            assert len(found) == len(ids)

    simulate(scenario, seed=1)


def test_followers_of_a_client_have_a_limit_of_their_own() -> None:
    async def scenario(sim: Simulation) -> None:
        settings = Settings(access=AccessSettings(client_asks=1, client_topics=3))
        async with started(sim, settings) as cluster, cluster.client(cluster.home) as client:
            ann, found = client.entity(Statement, "ann"), list[Any]()
            for _ in range(5):
                cluster.tasks.start_soon(collect, client.follow(ann, Line), found)
            await anyio.sleep(2)
            await ann.add([1])
            await anyio.sleep(0.05)
            assert 3 <= len(found) < 5

    simulate(scenario, seed=1)


def test_followers_leave_the_buffer_of_a_client_to_its_calls() -> None:
    async def scenario(sim: Simulation) -> None:
        async with started(sim) as cluster, cluster.client("n1", ClientSettings(buffer=10)) as client:
            ann, found = client.entity(Statement, "ann"), list[Any]()
            for _ in range(30):
                cluster.tasks.start_soon(collect, client.follow(ann, Line), found)
            await anyio.sleep(1)
            cluster.tasks.start_soon(disconnect, cluster)
            await anyio.sleep(1)
            await ann.add([1])
            await anyio.sleep(5)
            assert (len(found), client.statistics().dropped) == (30, 0)

    simulate(scenario, seed=1)


def log(entity_id: str) -> Behavior[str]:
    return Behaviors.ignore()


@pytest.mark.parametrize(
    ("kind", "entity_id", "after"), [("log", "ann", 0), ("Statement", "a\0", 0), ("Statement", "ann", 2**63)]
)
def test_client_reads_only_valid_entities_of_served_types(kind: str, entity_id: str, after: int) -> None:
    """K7."""

    async def scenario(sim: Simulation) -> None:
        async with started(sim) as cluster:
            cluster.systems["n2"].spawn(Behaviors.sharded(log), "log")
            await anyio.sleep(1)
            async with cluster.client("n1") as client:
                with pytest.raises(RequestRefusedError):
                    await client.ask(client.entity_ref(kind, entity_id), lambda _: ReadEvents(after))
            assert cluster.store.queries == 0

    simulate(scenario, seed=1)
