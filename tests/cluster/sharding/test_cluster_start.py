"""Start of a cluster: after `wait_for`, no actor with state moves until a member joins, leaves or fails."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio.cluster import AllocationStrategy, ExplicitShards, LeastShards, RendezvousHash, ShardHost
from casty_trio.stores import MemoryStore
from tests.cluster.membership.simulated_clusters import Cluster
from tests.cluster.sharding.several_nodes import IDS, run_cluster
from tests.helpers.internals import entity_home, shard_homes
from tests.helpers.long_cases import long_after
from tests.sim.shop import Carts, GetAll, Msg, Put, entity_request, make_client

NAMES = ("n1", "n2", "n3")
SHARDS = 12


class StartLog:
    """The nodes on which each actor has started, in order."""

    def __init__(self) -> None:
        self.nodes: dict[str, list[str]] = {}
        self.refs: dict[str, Carts] = {}

    def recording(self, name: str, node: str) -> Behavior[Msg]:
        """An actor that keeps the numbers it receives in memory."""

        def set_up(ctx: ActorContext[Msg]) -> Behavior[Msg]:
            self.nodes.setdefault(name, []).append(node)
            return holding(())

        return Behaviors.setup(set_up)

    def spawn(self, system: ClusteredActorSystem, **options: Any) -> None:
        """Spawn the sharded type on a node."""
        sharded = Behaviors.sharded(self.factory(system), num_shards=SHARDS, **options)
        self.refs[system.node_id] = system.spawn(sharded, "cart")

    def factory(self, system: ClusteredActorSystem) -> Callable[[str], Behavior[Msg]]:
        def cart(entity_id: str) -> Behavior[Msg]:
            return self.recording(entity_id, system.node_id)

        return cart

    @property
    def restarted(self) -> dict[str, list[str]]:
        """Actors that have started more than once."""
        return {name: nodes for name, nodes in self.nodes.items() if len(nodes) > 1}


def holding(numbers: tuple[int, ...]) -> Behavior[Msg]:
    def receive(ctx: ActorContext[Any], message: Msg) -> Behavior[Msg] | None:
        match message:
            case Put(number):
                return holding((*numbers, number))
            case GetAll(reply_to):
                reply_to.tell(numbers)
        return None

    return Behaviors.receive(receive)


class NeverMove(AllocationStrategy):
    """Gives a shard to the node with the fewest shards, and never moves it."""

    def allocate(self, shard: int, hosts: Sequence[ShardHost]) -> ShardHost:
        return min(hosts, key=lambda host: len(host.shards))

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        return {}


class Modulo(AllocationStrategy):
    """Gives shard n to host n modulo the number of hosts."""

    def allocate(self, shard: int, hosts: Sequence[ShardHost]) -> ShardHost:
        return hosts[shard % len(hosts)]

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        wanted = {shard: (host, self.allocate(shard, hosts)) for host in hosts for shard in host.shards}
        return {shard: target for shard, (host, target) in wanted.items() if host.uid != target.uid}


async def start_together(
    cluster: Cluster, spawn: Callable[[ClusteredActorSystem], None], wait: float | None, store: MemoryStore | None = None
) -> None:
    """Start three nodes, each of which spawns the type and waits for the others.

    Parameters:
        cluster: the simulated cluster.
        spawn: spawns the actors of a node.
        wait: seconds between `wait_for` and the spawn on the second node; the third waits twice as long. None: before
            `wait_for`.
        store: the store of the nodes.
    """

    async def node(place: int, name: str) -> None:
        while name not in cluster.systems:  # noqa: ASYNC110 - another task brings it about
            await trio.sleep(0.01)
        system = cluster.systems[name]
        await system.wait_for(3)
        if wait is not None:
            await trio.sleep(place * wait)
            spawn(system)

    cluster.start(*NAMES, on_start=spawn if wait is None else None, store=store)
    async with trio.open_nursery() as nursery:
        for place, name in enumerate(NAMES):
            nursery.start_soon(node, place, name)


def shard_counts(cluster: Cluster) -> list[int]:
    """The number of shards on each node."""
    homes = Counter(home.node_id for home in shard_homes(cluster.systems["n1"], "cart") if home is not None)
    return [homes[name] for name in NAMES]


@pytest.mark.parametrize("wait", [None, 0.0, 0.2, 2.0])
@pytest.mark.parametrize(
    "strategy",
    long_after(1, [None, RendezvousHash(), ExplicitShards({0: "n3", 1: "n2"}), NeverMove(), Modulo()]),
    ids=["default", "rendezvous", "explicit", "never move", "modulo"],
)
def test_entities_keep_their_state_while_nodes_start(strategy: AllocationStrategy | None, wait: float | None) -> None:
    """C7, S4: nodes may spawn the type before `wait_for`, right after it or later, with any strategy."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        await start_together(cluster, partial(starts.spawn, allocation=strategy), wait)
        async with make_client(cluster.sim, contacts=[("n1", 2_000)]) as client:
            carts = client.entity_ref("cart", num_shards=SHARDS)
            for entity in IDS:
                carts.tell(ShardEnvelope(entity, Put(1)))
            for _ in range(4):
                for entity in IDS:
                    assert await client.ask(carts, entity_request(entity, GetAll)) == (1,)
                await trio.sleep(2)
        assert starts.restarted == {}
        if not isinstance(strategy, RendezvousHash | ExplicitShards):
            assert shard_counts(cluster) == [4, 4, 4]

    run_cluster(1, scenario)


def test_node_that_spawns_late_gets_only_unused_shards() -> None:
    """S4: after `wait_for`, shards in use do not move until another member joins."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        await cluster.form(*NAMES)
        for name in ("n1", "n2"):
            starts.spawn(cluster.systems[name])
        used = IDS[:10]
        for entity in used:
            assert await cluster.systems["n1"].ask(starts.refs["n1"], entity_request(entity, GetAll)) == ()
        await cluster.systems["n1"].wait_for(3)
        homes = {entity: entity_home(cluster.systems["n1"], "cart", entity) for entity in used}
        starts.spawn(cluster.systems["n3"])
        await trio.sleep(5)
        assert shard_counts(cluster)[2] > 0
        assert {entity: entity_home(cluster.systems["n1"], "cart", entity) for entity in used} == homes
        for entity in IDS:
            await cluster.systems["n1"].ask(starts.refs["n1"], entity_request(entity, GetAll))
        assert starts.restarted == {}
        cluster.start("n4", on_start=starts.spawn)
        await cluster.wait_formed(*NAMES, "n4")
        await cluster.systems["n4"].wait_for(4)
        assert shard_counts(cluster) == [3, 3, 3]
        before = shard_homes(cluster.systems["n4"], "cart")
        await trio.sleep(5)
        assert shard_homes(cluster.systems["n4"], "cart") == before

    run_cluster(1, scenario)


def test_node_that_joins_and_spawns_later_gets_its_share() -> None:
    """S4: the node has joined after the shards came into use."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        await cluster.form("n1", "n2", on_start=starts.spawn)
        for entity in IDS:
            await cluster.systems["n1"].ask(starts.refs["n1"], entity_request(entity, GetAll))
        await trio.sleep(3)
        cluster.start("n3")
        await cluster.wait_formed(*NAMES)
        await trio.sleep(4)
        starts.spawn(cluster.systems["n3"])
        await trio.sleep(4)
        assert shard_counts(cluster) == [4, 4, 4]

    run_cluster(1, scenario)


@pytest.mark.parametrize("wait", [0.0, 0.3, 2.0])
def test_daemons_and_singletons_start_only_once(wait: float) -> None:
    """S4, S8: nodes spawn them after `wait_for`, the oldest node last."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()

        def spawn(system: ClusteredActorSystem) -> None:
            def worker(index: int, count: int) -> Behavior[Msg]:
                return starts.recording(f"worker {index}", system.node_id)

            system.spawn(Behaviors.daemons(worker, 6), "worker")
            system.spawn(Behaviors.singleton(starts.recording("singleton", system.node_id)), "singleton")

        await cluster.form(*NAMES)
        for name in reversed(NAMES):
            spawn(cluster.systems[name])
            await trio.sleep(wait)
        await trio.sleep(10)
        assert len(starts.nodes) == 7
        assert starts.restarted == {}

    run_cluster(1, scenario)


def test_remembered_entities_start_only_once() -> None:
    """S6: their first messages come right after `wait_for`."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        await start_together(cluster, partial(starts.spawn, remember_entities=True), None, store=MemoryStore())
        for entity in IDS:
            starts.refs["n2"].tell(ShardEnvelope(entity, Put(1)))
        await trio.sleep(10)
        assert starts.nodes.keys() == set(IDS)
        assert starts.restarted == {}

    run_cluster(1, scenario)


def test_only_nodes_that_host_the_type_get_shards() -> None:
    """S4, C7: another node has a proxy, and a third one does not know the type."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        cluster.start("n1", on_start=partial(starts.spawn, proxy=True))
        cluster.start("n2", on_start=starts.spawn)
        cluster.start("n3")
        await cluster.wait_formed(*NAMES)
        await cluster.systems["n1"].wait_for(3, timeout=3)
        for entity in IDS:
            assert await cluster.systems["n1"].ask(starts.refs["n1"], entity_request(entity, GetAll), timeout=1) == ()
        assert shard_counts(cluster) == [0, 12, 0]

    run_cluster(1, scenario)


class NeverSettle(LeastShards):
    """Always moves shard 0 to another node."""

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        return {0: hosts[-1] if 0 in hosts[0].shards else hosts[0]}


def test_wait_for_returns_soon_if_the_strategy_never_settles() -> None:
    """C7: the strategy of a program may want moves forever."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.form(*NAMES, on_start=partial(StartLog().spawn, allocation=NeverSettle()))
        for system in cluster.systems.values():
            await system.wait_for(3, timeout=5)

    run_cluster(1, scenario)


def test_wait_for_returns_when_no_node_hosts_the_type() -> None:
    """C7: no shard can move."""

    async def scenario(cluster: Cluster) -> None:
        starts = StartLog()
        await cluster.form("n1", "n2", on_start=partial(starts.spawn, proxy=True))
        await cluster.systems["n1"].wait_for(2, timeout=3)
        await cluster.systems["n2"].wait_for(2, timeout=3)

    run_cluster(1, scenario)
