"""Subscriptions of entities and singletons: they end with the running actor, and start no new one."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    OneForOneStrategy,
    Passivation,
    Register,
    ServiceKey,
    ShardEnvelope,
    Subscribe,
    Topic,
)
from casty_trio.errors import UsageError
from casty_trio.events import DeadLetter
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.helpers.internals import event_subscribers_of, runtime_of
from tests.sim.shop import SHARDS, Ctx, Fail, GetAll, Leave, Msg, Put, cart, entity_request, make_node

PAY: ServiceKey[Any] = ServiceKey("pay")
NEWS: Topic[Put] = Topic("news")

SUBSCRIBE: dict[str, Callable[[ClusteredActorSystem, ActorRef[Any]], None]] = {
    "events": lambda system, ref: system.event_stream.subscribe(ref, DeadLetter),
    "listings": lambda system, ref: system.receptionist.tell(Subscribe(PAY, ref)),
    "topics": lambda system, ref: system.pubsub.subscribe(NEWS, ref),
}


def publish_all(system: ClusteredActorSystem) -> None:
    """Cause a message for each kind of subscription."""
    system.dead_letters.tell("letter")
    system.spawn(Behaviors.discoverable(cart("pay"), key=PAY))
    system.pubsub.publish(NEWS, Put(1))


def count_subscriptions(system: ClusteredActorSystem) -> int:
    """Return the number of subscriptions on a node."""
    pubsub: Any = system.pubsub
    services: Any = runtime_of(system).services
    listeners = len(event_subscribers_of(system)) + len([*services._subscriptions.items()])
    count: int = listeners + pubsub.count_subscribers(NEWS)
    return count


class Readers:
    """Entities that subscribe when they start.

    Attributes:
        starts: number of actors that have started.
        received: number of messages from subscriptions.
    """

    def __init__(self, kind: str, *, adapter: bool = False) -> None:
        self.starts = self.received = 0
        self._subscribe = SUBSCRIBE[kind]
        self._adapter = adapter

    def reader(self, entity_id: str = "") -> Behavior[Msg]:
        def set_up(ctx: Ctx) -> Behavior[Msg]:
            self.starts += 1
            system: Any = ctx.system
            self._subscribe(system, ctx.adapter(lambda message: message) if self._adapter else ctx.self)
            return Behaviors.receive(receive)

        def receive(ctx: Ctx, message: Any) -> Behavior[Msg] | None:
            if isinstance(message, GetAll):
                message.reply_to.tell(())
                return None
            if isinstance(message, Fail):
                raise ValueError(message.text)
            self.received += not isinstance(message, Leave)
            return Behaviors.stopped() if isinstance(message, Leave) else None

        return Behaviors.setup(set_up)


@pytest.mark.parametrize("adapter", [False, True], ids=["self", "adapter"])
@pytest.mark.parametrize("kind", SUBSCRIBE)
def test_subscription_ends_when_its_entity_is_passivated(kind: str, adapter: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        readers = Readers(kind, adapter=adapter)
        async with make_node(sim) as node:
            behavior = Behaviors.sharded(readers.reader, num_shards=2, passivation=Passivation(idle=5))
            ref = node.spawn(behavior, "reader")
            await node.wait_for(1)
            before = count_subscriptions(node)
            for number in range(10):
                await node.ask(ref, entity_request(f"{number}", GetAll))
            before_change = readers.received
            publish_all(node)
            await trio.sleep(1)
            received = readers.received
            assert received >= before_change + 10
            await trio.sleep(20)
            publish_all(node)
            await trio.sleep(1)
            assert (readers.starts, readers.received, count_subscriptions(node)) == (10, received, before)
            assert node.actor_at("/reader/1") is None

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", SUBSCRIBE)
def test_message_during_passivation_starts_no_new_subscriber(kind: str) -> None:
    async def scenario(sim: Simulation) -> None:
        readers = Readers(kind)
        async with make_node(sim) as node:
            ref = node.spawn(Behaviors.sharded(readers.reader, num_shards=2, passivation=Passivation(limit=1)), "reader")
            await node.wait_for(1)
            await node.ask(ref, entity_request("a", GetAll))
            ref.tell(ShardEnvelope("b", Leave()))  # the limit passivates "a"
            publish_all(node)
            await trio.sleep(1)
            assert readers.starts == 2

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", ["events", "listings"])
def test_subscription_on_another_node_ends_with_the_entity(kind: str) -> None:
    async def scenario(sim: Simulation) -> None:
        def on_start(node: ClusteredActorSystem) -> None:
            node.spawn(Behaviors.sharded(cart, num_shards=SHARDS), "cart")

        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=on_start)
            await trio.sleep(10)
            for node in nodes.systems.values():
                before = count_subscriptions(node)
                entities = [node.entity_ref("cart", f"{number}") for number in range(10)]
                for entity in entities:
                    assert await node.ask(entity, GetAll) == ()
                    SUBSCRIBE[kind](node, entity)
                await trio.sleep(1)
                assert count_subscriptions(node) >= before + 10
                for entity in entities:
                    entity.tell(Leave())
                await trio.sleep(1)
                assert count_subscriptions(node) == before
                publish_all(node)
                await trio.sleep(1)
                assert [each.actor_at(f"/cart/{number}") for each in nodes.systems.values() for number in range(10)] == [
                    None
                ] * 20

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", SUBSCRIBE)
def test_subscription_ends_with_the_instance_of_a_singleton(kind: str) -> None:
    async def scenario(sim: Simulation) -> None:
        readers = Readers(kind)
        async with make_node(sim) as node:
            boss = node.spawn(Behaviors.singleton(readers.reader()), "boss")
            before = count_subscriptions(node)
            assert await node.ask(boss, GetAll) == ()
            assert count_subscriptions(node) > before
            boss.tell(Leave())
            await trio.sleep(1)
            assert count_subscriptions(node) == before

    simulate(scenario, 1)


@pytest.mark.parametrize(
    "register",
    [
        lambda system, ref: system.pubsub.subscribe(NEWS, ref),
        lambda system, ref: system.client_receptionist().register_subscriber(NEWS, ref),
        lambda system, ref: system.receptionist.tell(Register(PAY, ref)),
    ],
    ids=["topic", "topic for clients", "service"],
)
def test_only_a_singleton_itself_can_subscribe_and_register(register: Callable[[Any, ActorRef[Any]], None]) -> None:
    """P1, R1: a subscription from outside would end with the move, or each node would send a copy."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            boss = node.spawn(Behaviors.singleton(cart("boss")), "boss")
            assert await node.ask(boss, GetAll) == ()
            with pytest.raises(UsageError, match=r"/boss is a singleton, .* subscribe or register ctx\.self in its setup"):
                register(node, boss)

    simulate(scenario, 1)


def test_singleton_that_registers_itself_is_listed_until_it_ends() -> None:
    """R1"""

    def boss() -> Behavior[Msg]:
        def set_up(ctx: Ctx) -> Behavior[Msg]:
            ctx.system.receptionist.tell(Register(PAY, ctx.self))
            return cart("boss")

        return Behaviors.setup(set_up)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            ref = node.spawn(Behaviors.singleton(boss()), "boss")
            assert await node.ask(ref, GetAll) == ()
            assert await count_services(node) == 1
            ref.tell(Leave())
            await trio.sleep(1)
            assert await count_services(node) == 0

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", SUBSCRIBE)
def test_restarted_actor_gets_each_message_of_its_subscription_once(kind: str) -> None:
    """L13: although its setup subscribes again with another adapter."""

    async def scenario(sim: Simulation) -> None:
        readers = Readers(kind, adapter=True)
        async with make_node(sim) as node:
            ref = node.spawn(Behaviors.supervise(readers.reader(), OneForOneStrategy()), "reader")
            await trio.sleep(1)
            before = count_subscriptions(node)
            ref.tell(Fail("once"))
            await trio.sleep(10)
            assert (readers.starts, count_subscriptions(node)) == (2, before)

    simulate(scenario, 1)


async def count_services(system: ClusteredActorSystem) -> int:
    return len((await system.lookup(PAY)).instances)


async def count_at_path(system: ClusteredActorSystem) -> int:
    return system.pubsub.send_to_all("/till/a", Put(1))


@pytest.mark.parametrize(
    ("register", "count"),
    [
        (lambda system, ref: system.receptionist.tell(Register(PAY, ref)), count_services),
        (lambda system, ref: system.pubsub.put(ref), count_at_path),
    ],
    ids=["service", "path"],
)
def test_entity_that_registers_itself_is_found_until_it_is_passivated(
    register: Callable[[Any, ActorRef[Any]], None], count: Callable[[ClusteredActorSystem], Awaitable[int]]
) -> None:
    def till(entity_id: str) -> Behavior[Msg]:
        def set_up(ctx: Ctx) -> Behavior[Msg]:
            register(ctx.system, ctx.self)
            return cart(entity_id)

        return Behaviors.setup(set_up)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            tills = node.spawn(Behaviors.sharded(till, num_shards=2, passivation=Passivation(idle=5)), "till")
            assert await node.ask(tills, entity_request("a", GetAll)) == ()
            assert await count(node) == 1
            await trio.sleep(20)
            assert await count(node) == 0

    simulate(scenario, 1)
