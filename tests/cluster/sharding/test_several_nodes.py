"""Sharded types on several nodes: routing, moves, crashes and partitions (S1 to S5, C7, C8)."""

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio._base.errors import ShardCountError
from casty_trio._base.refs.entity import shard_of
from casty_trio.errors import ActorStoppedError, UnknownActorError
from tests.cluster.membership.simulated_clusters import Cluster
from tests.cluster.sharding.several_nodes import IDS, Log, recorded_carts, run_cluster, wait_shards_balanced
from tests.helpers.internals import entity_home, region_state, shard_homes
from tests.helpers.long_cases import long_after
from tests.sim.shop import Carts, GetAll, Put, cart, entity_request, request


def test_each_node_reaches_the_entities_on_all_nodes() -> None:
    """S1, C7: as soon as `wait_for` has returned. Each entity runs on one node."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        names = ["n1", "n2", "n3"]
        await cluster.form(*names, on_start=recorded_carts(log, refs))
        for place, name in enumerate(names):
            for entity in IDS:
                refs[name].tell(ShardEnvelope(entity, Put(place)))
        for name in names:
            for entity in IDS:
                numbers = await cluster.systems[name].ask(refs[name], entity_request(entity, GetAll), timeout=20)
                assert names.index(name) in numbers
        await wait_shards_balanced(cluster, 3)
        for name in names:
            await cluster.systems[name].ask(refs[name], entity_request("user-1", GetAll))
        assert all(sorted(number for _, number in log.handled[entity]) == [0, 1, 2] for entity in IDS)

    run_cluster(3, scenario)


@pytest.mark.parametrize("seed", long_after(1, range(3)))
@pytest.mark.parametrize("delay", [0.0, 0.4])
def test_planned_changes_lose_no_message(seed: int, delay: float) -> None:
    """S2, C8: two nodes join and two leave while all nodes send. Messages of each sender stay in order."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        on_start = recorded_carts(log, refs, delay)
        sent: dict[tuple[str, str], int] = {}
        await cluster.form("n1", "n2", on_start=on_start)
        names = {"n1": 0, "n2": 100_000, "n3": 200_000, "n4": 300_000}
        senders = {"n1", "n2"}

        async def send() -> None:
            while True:
                for name in sorted(senders):
                    for entity in IDS[:8]:
                        key = (name, entity)
                        sent[key] = sent.get(key, 0) + 1
                        refs[name].tell(ShardEnvelope(entity, Put(names[name] + sent[key])))
                await trio.sleep(1.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            await trio.sleep(2)
            cluster.start("n3", "n4", on_start=on_start)
            await cluster.wait_formed("n1", "n2", "n3", "n4")
            senders |= {"n3", "n4"}
            await trio.sleep(8)
            for name in ("n1", "n3"):
                senders.discard(name)
                cluster.sim.host(name).terminate()
                assert await cluster.wait_ended(name) is None
                await trio.sleep(2)
            nursery.cancel_scope.cancel()
        await wait_shards_balanced(cluster, 2)
        for entity in IDS[:8]:
            await cluster.systems["n2"].ask(refs["n2"], entity_request(entity, GetAll), timeout=60)
            await cluster.systems["n4"].ask(refs["n4"], entity_request(entity, GetAll), timeout=60)
        for (name, entity), count in sent.items():
            base = names[name]
            received = [number - base for _, number in log.handled[entity] if base < number <= base + 100_000 - 1]
            assert received == list(range(1, count + 1)), (name, entity)
        assert {node for handled in log.handled.values() for node, _ in handled} == set(names)

    run_cluster(4, scenario, seed=seed)


def test_entities_reply_again_after_crashes() -> None:
    """S3: first the coordinator crashes, and then another node."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await cluster.form("n1", "n2", "n3", "n4", "n5", on_start=recorded_carts(log, refs))
        await wait_shards_balanced(cluster, 5)
        for name in ("n1", "n3"):
            cluster.sim.host(name).crash()
            for nodes in log.live.values():
                if name in nodes:
                    nodes.remove(name)
            remaining = [other for other in cluster.systems if other != name]
            await cluster.wait_formed(*remaining)
            with trio.fail_after(20):
                for entity in IDS:
                    assert await cluster.systems["n5"].ask(refs["n5"], entity_request(entity, GetAll), timeout=20) == ()
        await wait_shards_balanced(cluster, 3)

    run_cluster(5, scenario)


def test_shards_do_not_move_while_the_members_stay_the_same() -> None:
    """S4: the numbers of shards on two nodes differ by one at most."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await cluster.form("n1", "n2", "n3", "n4", "n5", on_start=recorded_carts(log, refs))
        await wait_shards_balanced(cluster, 5)
        homes = shard_homes(cluster.systems["n1"], "cart")
        await trio.sleep(20)
        assert {shard_homes(system, "cart") for system in cluster.systems.values()} == {homes}

    run_cluster(5, scenario)


def test_only_nodes_with_the_role_host_entities() -> None:
    """S5: proxies and nodes without the type only send messages. Other types are not affected."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        on_start = recorded_carts(log, refs, role="backend")
        cluster.start("n1", on_start=on_start)
        cluster.start("n2", on_start=on_start, roles={"backend"})
        cluster.start("n3", on_start=recorded_carts(log, refs, role="backend", proxy=True), roles={"backend"})
        cluster.start("n4")
        await cluster.wait_formed("n1", "n2", "n3", "n4")
        for name in ("n1", "n2", "n3"):
            assert await cluster.systems[name].ask(refs[name], entity_request(f"of {name}", GetAll), timeout=20) == ()
        assert log.live == {f"of {name}": ["n2"] for name in ("n1", "n2", "n3")}
        entity = cluster.systems["n3"].entity_ref("cart", "of n1")
        assert await cluster.systems["n3"].ask(entity, request(GetAll)) == ()
        assert entity_home(cluster.systems["n1"], "cart", "x") == cluster.systems["n2"].self_node
        assert await cluster.systems["n4"].ask(cluster.systems["n4"].entity_ref("cart", "of n1"), request(GetAll)) == ()
        homes = shard_homes(cluster.systems["n2"], "cart")
        cluster.systems["n2"].spawn(Behaviors.sharded(cart, num_shards=3), "other")
        await trio.sleep(3)
        assert shard_homes(cluster.systems["n2"], "cart") == homes
        assert cluster.systems["n2"].report().type("cart").running == 3
        state = region_state(cluster.systems["n2"], "cart")
        assert list(state) == list(range(12))
        assert sorted(entity for entities in state.values() for entity in entities) == ["of n1", "of n2", "of n3"]
        assert "of n1" in state[shard_of("of n1", 12)]
        assert region_state(cluster.systems["n3"], "cart") == {}
        with pytest.raises(UnknownActorError, match="n4 has no sharded type 'cart'"):
            region_state(cluster.systems["n4"], "cart")

    run_cluster(4, scenario)


def test_node_with_another_number_of_shards_is_rejected() -> None:
    """S5: the error on this node names the reason. The other nodes are not affected."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await cluster.form("n1", on_start=recorded_carts(log, refs))
        await wait_shards_balanced(cluster, 1)
        cluster.start("n2")
        await cluster.wait_formed("n1", "n2")
        rejected = cluster.systems["n2"].spawn(Behaviors.sharded(cart, num_shards=5), "cart")
        with pytest.raises(
            ShardCountError, match="'cart' has 5 shards and no role on n2; others have it with 12 shards and no role"
        ):
            await cluster.systems["n2"].ask(rejected, entity_request("x", GetAll))
        assert await cluster.systems["n1"].ask(refs["n1"], entity_request("x", GetAll)) == ()

    run_cluster(1, scenario)


def test_minority_stops_its_entities_and_joins_again() -> None:
    """S1, C6: its entities stop before the majority starts them, even if a handler takes long."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        names = [f"n{number + 1}" for number in range(5)]
        await cluster.form(*names, on_start=recorded_carts(log, refs, 20.0), on_downed="rejoin")
        await wait_shards_balanced(cluster, 5)
        for entity in IDS:
            refs["n1"].tell(ShardEnvelope(entity, Put(1)))
        await trio.sleep(1)
        owners = {entity: nodes[0] for entity, nodes in log.live.items()}
        assert set(owners.values()) == set(names)
        cluster.split(["n1", "n2"], ["n3", "n4", "n5"])
        await trio.sleep(25)
        assert not any(node in ("n1", "n2") for nodes in log.live.values() for node in nodes)
        for entity in IDS:
            refs["n5"].tell(ShardEnvelope(entity, Put(2)))
        await trio.sleep(1)
        assert all(nodes[0] in ("n3", "n4", "n5") for nodes in log.live.values())
        cluster.heal(["n1", "n2"], ["n3", "n4", "n5"])
        await cluster.wait_formed(*names, within=60)
        await wait_shards_balanced(cluster, 5)

    run_cluster(5, scenario)


def test_node_that_has_left_hosts_no_entities() -> None:
    """C8: its entities run on other nodes, and messages of its own are refused."""

    async def scenario(cluster: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await cluster.form("n1", "n2", "n3", on_start=recorded_carts(log, refs))
        await wait_shards_balanced(cluster, 3)
        for entity in IDS:
            refs["n1"].tell(ShardEnvelope(entity, Put(1)))
        await trio.sleep(1)
        system = cluster.systems["n1"]
        await system.leave()
        assert not any("n1" in nodes for nodes in log.live.values())
        with pytest.raises(ActorStoppedError, match="n1 has left the cluster"):
            await system.ask(refs["n1"], entity_request("user-1", GetAll))
        for entity in IDS:
            assert await cluster.systems["n2"].ask(refs["n2"], entity_request(entity, GetAll), timeout=20) == (1,)
        assert system.report().type("cart").running == 0

    run_cluster(3, scenario)


def test_entity_id_may_be_of_a_subclass_of_str() -> None:
    """S1: for example `numpy.str_`. Its messages can be held, and go to any node."""

    class Text(str):
        __slots__ = ()

    async def scenario(cluster: Cluster) -> None:
        refs = dict[str, Carts]()

        def on_start(system: ClusteredActorSystem) -> None:
            carts = refs[system.node_id] = system.spawn(Behaviors.sharded(cart, num_shards=12), "cart")
            for entity in IDS:
                carts.tell(ShardEnvelope(Text(entity), Put(1)))

        await cluster.form("n1", "n2", on_start=on_start)
        for entity in IDS:
            assert await cluster.systems["n1"].ask(refs["n1"], entity_request(Text(entity), GetAll)) == (1, 1)

    run_cluster(2, scenario)
