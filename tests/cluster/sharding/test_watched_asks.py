"""Asks with ``watch=True``: they end when the actor that has handled the message ends without a reply (L5)."""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import ActorStoppedError
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.cluster.sharding.nodes import Runner
from tests.sim.shop import SHARDS, Carts, GetAll, Ignore, Leave, cart, entity_request, request, run_node_and_client


async def check_ask_ends_with_actor(ask: Callable[[], Awaitable[Any]], stop: Callable[[], object]) -> None:
    """Check that an ask waits as long as the actor runs, and then fails."""
    asked_at = trio.current_time()
    async with trio.open_nursery() as nursery:

        async def wait() -> None:
            with pytest.raises(ActorStoppedError):
                await ask()
            assert trio.current_time() - asked_at == pytest.approx(10, abs=0.5)

        nursery.start_soon(wait)
        await trio.sleep(10)
        stop()


@pytest.mark.parametrize("target", ["region", "ref"])
def test_watched_ask_ends_with_the_entity(target: str, on_node: Runner) -> None:
    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        entity = node.entity_ref("cart", "a")
        asks = {
            "region": lambda: node.ask(carts, entity_request("a", Ignore), timeout=math.inf, watch=True),
            "ref": lambda: node.ask(entity, request(Ignore), timeout=math.inf, watch=True),
        }
        await check_ask_ends_with_actor(asks[target], lambda: entity.tell(Leave()))
        assert node.report().open_asks == 0

    on_node(program)


def test_completed_ask_leaves_no_watcher(on_node: Runner) -> None:
    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        assert await node.ask(carts, entity_request("a", GetAll), watch=True) == ()
        entity: Any = node.actor_at("/cart/a")
        assert not entity.cell.extras.watches.watchers

    on_node(program)


def test_watched_ask_of_a_client_ends_with_the_actor() -> None:
    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        await check_ask_ends_with_actor(
            lambda: client.ask(carts, entity_request("a", Ignore), timeout=math.inf, watch=True),
            lambda: carts.tell(ShardEnvelope("a", Leave())),
        )
        node.client_receptionist().register_service(node.spawn(cart("b"), "b"))
        service = client.service_ref("/b")
        await check_ask_ends_with_actor(
            lambda: client.ask(service, request(Ignore), timeout=math.inf, watch=True), lambda: service.tell(Leave())
        )
        own: ActorRef[Any] = client.spawn(cart("c"))
        await check_ask_ends_with_actor(
            lambda: client.ask(own, request(Ignore), timeout=math.inf, watch=True), lambda: own.tell(Leave())
        )
        assert await client.ask(carts, entity_request("a", GetAll), watch=True) == ()

    run_node_and_client(scenario)


def test_watched_ask_of_another_node_ends_with_the_actor() -> None:
    """Entities on both nodes, and a singleton on the other one."""

    async def scenario(sim: Simulation) -> None:
        def on_start(node: ClusteredActorSystem) -> None:
            node.spawn(Behaviors.sharded(cart, num_shards=SHARDS), "cart")
            node.spawn(Behaviors.singleton(cart("boss")), "boss")

        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=on_start)
            node = nodes.systems["n2"]
            boss: Any = node.actor_at("/boss")
            targets: list[ActorRef[Any]] = [boss, *(node.entity_ref("cart", f"{number}") for number in range(SHARDS))]
            for ref in targets:
                ask = partial(node.ask, ref, request(Ignore), timeout=math.inf, watch=True)
                await check_ask_ends_with_actor(ask, partial(ref.tell, Leave()))

    simulate(scenario, 1)
