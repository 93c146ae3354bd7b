"""Messages of durable actors: a failed handler sends none, however they are sent and wherever their recipients are (D1)."""

from collections.abc import Callable
from typing import Any

import anyio
import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Find,
    OneForOneStrategy,
    ServiceKey,
    ShardEnvelope,
)
from casty_trio.stores import MemoryStore
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, long_on_asyncio]

SERVICE: ServiceKey[str] = ServiceKey("readers")


def reader(name: str, received: list[str]) -> Behavior[str]:
    """Records its name and each message."""

    def receive(ctx: ActorContext[str], message: str) -> None:
        received.append(f"{name}: {message}")

    return Behaviors.receive(receive)


def adapted(adapters: list[ActorRef[Any]], received: list[str]) -> Behavior[str]:
    """An actor with a message adapter, which is added to a list."""

    def set_up(ctx: ActorContext[str]) -> Behavior[str]:
        adapters.append(ctx.adapter(str))
        return reader("adapter", received)

    return Behaviors.setup(set_up)


def sender(send: Callable[[str], None]) -> Behavior[str]:
    """Sends each message to all recipients. Then it fails if the message is "bad"."""

    def on_command(ctx: ActorContext[str], count: int, message: str) -> int:
        send(message)
        if message == "bad":
            raise ValueError(message)
        return count + 1

    durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="sender")
    return Behaviors.supervise(durable, OneForOneStrategy())


async def test_messages_of_a_failed_handler_are_not_delivered() -> None:
    received: list[str] = []
    adapters: list[ActorRef[Any]] = []

    def entity(entity_id: str) -> Behavior[str]:
        return reader(entity_id, received)

    store = MemoryStore()
    async with (
        ClusteredActorSystem("news", "127.0.0.1", 0, "n1", store=store) as near,
        ClusteredActorSystem("news", "127.0.0.1", 0, "n2", store=store) as far,
    ):
        for name, system in (("near", near), ("far", far)):
            await system.wait_for(2)
            for each in ("topic", "same topic"):
                system.pubsub.subscribe("news", system.spawn(reader(f"{each} {name}", received)))
            system.pubsub.put(system.spawn(reader(f"path {name}", received), "reader"))
        near.spawn(adapted(adapters, received))
        local = near.spawn(reader("local", received))
        remote = near.resolve(far.spawn(reader("remote", received)).address)
        entities = near.spawn(Behaviors.sharded(entity, num_shards=2), "entity")
        singleton = near.spawn(Behaviors.singleton(reader("singleton", received)), "singleton")
        broadcast = near.spawn(Behaviors.broadcasted(reader("broadcast", received)), "broadcast")
        while near.pubsub.count_subscribers("news") < 4:  # noqa: ASYNC110 - until the subscriptions of the other node arrive
            await anyio.sleep(0.01)

        def send(message: str) -> None:
            for ref in (local, remote, singleton, broadcast, near.entity_ref("entity", "one"), *adapters):
                ref.tell(message)
            entities.tell(ShardEnvelope("two", message))
            near.pubsub.publish("news", message)
            near.pubsub.send_to_all("/reader", message)
            near.receptionist.tell(Find(SERVICE, reply_to=adapters[0]))

        durable = near.spawn(sender(send))
        for message in ("bad", "good"):
            durable.tell(message)
        with anyio.fail_after(10):
            while len(received) < 14:  # noqa: ASYNC110 - they come from two nodes
                await anyio.sleep(0.01)
    assert [each for each in received if "bad" in each] == []
    found = {each.partition(":")[0] for each in received}
    paths = {f"{each} {name}" for each in ("topic", "same topic", "path") for name in ("near", "far")}
    assert found == {"adapter", "local", "remote", "one", "two", "singleton", "broadcast", *paths}
