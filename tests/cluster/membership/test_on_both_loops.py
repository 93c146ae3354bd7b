"""Clusters on real sockets and in real time, on Trio and on asyncio. The other tests of clusters use the simulator."""

from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Register, ServiceKey, Topic, tls
from casty_trio.errors import NodeDownedError
from casty_trio.events import ClusterState, MemberStatus
from casty_trio.settings import ClusterSettings
from casty_trio.stores import MemoryStore
from tests.wire.transport.authority import Authority

pytestmark = pytest.mark.anyio

FAST = ClusterSettings(gossip_interval=0.05, gossip_interval_changing=0.02, contact_interval=0.1)
PATIENCE = 30.0
"""Seconds after which a test fails. It takes so long only on a machine that is very busy."""


@dataclass(frozen=True)
class Where:
    reply_to: ActorRef[str]


def locator(system: ClusteredActorSystem) -> Behavior[Where]:
    """An actor that replies with the id of its node."""

    def receive(ctx: ActorContext[Where], where: Where) -> None:
        where.reply_to.tell(system.node_id)

    return Behaviors.receive(receive)


def spawn_entities(system: ClusteredActorSystem) -> None:
    def entity(entity_id: str) -> Behavior[Where]:
        return locator(system)

    system.spawn(Behaviors.sharded(entity, num_shards=4), "locator")


async def homes_of_entities(system: ClusteredActorSystem) -> set[str]:
    return {await system.ask(system.entity_ref("locator", str(number)), Where) for number in range(20)}


def create_node(node_id: str, seed: ClusteredActorSystem | None = None, **options: Any) -> ClusteredActorSystem:
    seeds = [] if seed is None else [seed.self_node.address]
    return ClusteredActorSystem(
        "shop", "127.0.0.1", 0, node_id, seed_nodes=seeds, settings=FAST, messages=[Where], **options
    )


@asynccontextmanager
async def running_cluster(size: int = 2, **options: Any) -> AsyncGenerator[list[ClusteredActorSystem]]:
    """The nodes n1, n2 and so on, when all of them are up."""
    with anyio.fail_after(PATIENCE):
        async with AsyncExitStack() as stack:
            nodes: list[ClusteredActorSystem] = []
            for number in range(1, size + 1):
                node = create_node(f"n{number}", nodes[0] if nodes else None, **options)
                nodes.append(await stack.enter_async_context(node))
            for node in nodes:
                await node.wait_for(size)
            yield nodes


async def wait_for_state(system: ClusteredActorSystem, is_wanted: Callable[[ClusterState], bool]) -> None:
    async with system.events(ClusterState) as states:
        async for state in states:
            if isinstance(state, ClusterState) and is_wanted(state):
                return


async def test_nodes_that_join_have_the_same_members() -> None:
    async with running_cluster(3) as [one, two, three]:
        assert one.members == two.members == three.members
        assert sorted(member.node_id for member in one.members) == ["n1", "n2", "n3"]


async def test_node_that_leaves_is_removed() -> None:
    async with running_cluster() as [one, two]:
        await two.leave()
        await wait_for_state(one, lambda state: len(state.members) == 1)
        assert two.members == ()


async def test_ask_reaches_an_actor_on_another_node() -> None:
    async with running_cluster() as [one, two]:
        ref = one.resolve(two.spawn(locator(two), "locator").address)
        assert await one.ask(ref, Where) == "n2"


async def test_watcher_notices_the_end_of_an_actor_on_another_node() -> None:
    async with running_cluster() as [one, two]:
        local, has_ended = two.spawn(locator(two), "locator"), anyio.Event()
        remote = one.resolve(local.address)

        def watcher(ctx: ActorContext[None]) -> Behavior[None]:
            ctx.watch(remote)
            return Behaviors.receive(lambda ctx, message: None, lambda ctx, signal: has_ended.set())

        one.spawn(Behaviors.setup(watcher))
        await one.ask(remote, Where)
        assert not has_ended.is_set()
        await two.stop(local)
        await has_ended.wait()


async def test_entities_move_away_from_a_node_that_leaves() -> None:
    async with running_cluster() as [one, two]:
        spawn_entities(one)
        spawn_entities(two)
        await one.wait_for(2)
        await two.wait_for(2)
        assert await homes_of_entities(two) == {"n1", "n2"}
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(one.leave)
            while one.members:  # no ask fails during the hand-off
                await homes_of_entities(two)
        assert await homes_of_entities(two) == {"n2"}


async def test_singleton_moves_away_from_a_node_that_leaves() -> None:
    async with running_cluster() as [one, two]:
        one.spawn(Behaviors.singleton(locator(one)), "only")
        ref = two.spawn(Behaviors.singleton(locator(two)), "only")
        assert await two.ask(ref, Where, timeout=PATIENCE) == "n1"
        await one.leave()
        assert await two.ask(ref, Where, timeout=PATIENCE) == "n2"


async def test_receptionist_lists_a_service_of_another_node() -> None:
    key = ServiceKey[Where]("locator")
    async with running_cluster() as [one, two], one.subscribe(key) as listings:
        two.receptionist.tell(Register(key, two.spawn(locator(two))))
        while not (listing := await anext(listings)).instances:
            pass
        assert [await one.ask(instance.ref, Where) for instance in listing.instances] == ["n2"]


async def test_topic_reaches_a_subscriber_on_another_node() -> None:
    news = Topic[str]("news")
    async with running_cluster() as [one, two]:
        has_arrived = anyio.Event()
        reader: Behavior[str] = Behaviors.receive(lambda ctx, text: has_arrived.set())
        two.pubsub.subscribe(news, two.spawn(reader))
        while not one.pubsub.publish(news, "hello"):  # noqa: ASYNC110 - no event announces a subscription
            await anyio.sleep(0.01)
        await has_arrived.wait()


async def test_shared_counter_adds_the_changes_of_all_nodes() -> None:
    async with running_cluster() as [one, two]:
        await one.data.counter("visits").add(1)
        await two.data.counter("visits").add(2)
        assert await one.data.counter("visits").read("all", timeout=PATIENCE) == 3


async def test_barrier_releases_parties_on_several_nodes() -> None:
    async with running_cluster() as nodes, anyio.create_task_group() as tasks:
        for node in nodes:
            tasks.start_soon(node.barrier, "ready", 2)


async def test_nodes_with_certificates_reach_each_other(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate = authority.write("node", authority.issue("casty://shop/node"))
    async with running_cluster(tls=tls.Config.from_paths(certificate, cafile=authority.cafile)) as [one, two]:
        ref = one.resolve(two.spawn(locator(two), "locator").address)
        assert await one.ask(ref, Where) == "n2"


@pytest.mark.parametrize("has_store", [False, True])
async def test_downed_node_joins_again_and_hosts_entities(has_store: bool) -> None:
    async with running_cluster(3, on_downed="rejoin", store=MemoryStore() if has_store else None) as nodes:
        for node in nodes:
            spawn_entities(node)
        await homes_of_entities(nodes[0])
        previous = nodes[2].self_node.uid

        def has_joined_again(state: ClusterState) -> bool:
            up = [member.uid for member in state.members if member.status == MemberStatus.UP]
            return len(up) == len(state.members) == 3 and previous not in up

        nodes[0].down("n3")
        await wait_for_state(nodes[0], has_joined_again)
        for node in nodes:
            await node.wait_for(3)
        assert await homes_of_entities(nodes[2]) == {"n1", "n2", "n3"}


async def test_block_of_a_downed_node_raises() -> None:
    async with running_cluster() as [one, _]:
        with pytest.raises(NodeDownedError):  # noqa: PT012 - the block raises when it ends
            async with create_node("n3", one) as three:
                await three.wait_for(3)
                one.down("n3")
                await anyio.sleep_forever()


async def test_cancelled_node_runs_its_shutdown_hooks_and_is_missed_by_the_others() -> None:
    phases: list[str] = []
    async with running_cluster() as [one, _]:
        with anyio.CancelScope() as scope:
            async with create_node("n3", one) as three:
                three.on_shutdown("connections", lambda: phases.append("connections"))
                await three.wait_for(3)
                scope.cancel()
                await anyio.sleep_forever()
        assert phases == ["connections"]
        await wait_for_state(one, lambda state: len(state.members) == 2)
