"""After `wait_for`, a new node has everything that the other members had registered (C7)."""

import anyio
import pytest

from casty_trio import Behavior, Behaviors, ClusteredActorSystem, ServiceKey

pytestmark = pytest.mark.anyio

PRINTER: ServiceKey[str] = ServiceKey("printer")
PATIENCE = 10.0
"""Seconds after which a message counts as lost."""


def node(*seeds: ClusteredActorSystem) -> ClusteredActorSystem:
    addresses = [seed.self_node.address for seed in seeds]
    return ClusteredActorSystem("shop", host="127.0.0.1", seed_nodes=addresses or None, messages=[str])


def register(place: str, system: ClusteredActorSystem, printer: Behavior[str]) -> None:
    match place:
        case "shard":
            system.spawn(Behaviors.sharded(lambda _: printer), "printer")
        case "service":
            system.spawn(Behaviors.discoverable(printer, key=PRINTER), "printer")
        case "path":
            system.pubsub.put(system.spawn(printer, "printer"))
        case _:
            system.pubsub.subscribe("news", system.spawn(printer, "printer"), group="all" if place == "group" else None)


async def send(place: str, system: ClusteredActorSystem) -> None:
    match place:
        case "shard":
            system.entity_ref("printer", "a").tell("hello")
        case "service":
            [instance] = (await system.lookup(PRINTER)).instances
            instance.ref.tell("hello")
        case "path":
            assert system.pubsub.send("/printer", "hello")
        case _:
            assert system.pubsub.publish("news", "hello") == 1


@pytest.mark.parametrize("place", ["shard", "service", "topic", "group", "path"])
async def test_new_node_reaches_what_was_registered_before_it_joined(place: str) -> None:
    """C7: the first message after `wait_for` arrives."""
    arrived = anyio.Event()
    printer: Behavior[str] = Behaviors.receive(lambda ctx, text: arrived.set())
    async with node() as first:
        register(place, first, printer)
        async with node(first) as second:
            if place == "shard":
                register(place, second, printer)
            await second.wait_for(2)
            await send(place, second)
            with anyio.fail_after(PATIENCE):
                await arrived.wait()


async def test_new_node_publishes_to_earlier_followers() -> None:
    """C7: followers are not in the registry, but a member announces them before it sends its entries."""
    async with node() as first, first.pubsub.follow("news", str) as news, node(first) as second:
        await second.wait_for(2)
        second.pubsub.publish("news", "hello")
        with anyio.fail_after(PATIENCE):
            assert await anext(news) == "hello"
