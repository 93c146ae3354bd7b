"""`ActorRef.tell` holds back the messages of durable actors for every kind of ref (D1)."""

import importlib
import pkgutil
from collections.abc import Callable, Iterator
from threading import Thread
from typing import Any

import anyio
import pytest

import casty_trio
from casty_trio import (
    ActorAddress,
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    OneForOneStrategy,
)
from casty_trio.errors import ActorFailedError
from casty_trio.stores import MemoryStore

pytestmark = pytest.mark.anyio


class NewRef(ActorRef[str]):
    """A kind of ref that has no code for durable actors."""

    def __init__(self) -> None:
        self.received: list[str] = []

    @property
    def address(self) -> ActorAddress:
        return ActorAddress("elsewhere", "/new")

    def _tell_now(self, message: str) -> None:
        self.received.append(message)

    async def send(self, message: str) -> None:
        self.tell(message)


def durable(act: Callable[[str], object]) -> Behavior[Any]:
    """Passes the text of each message to a function, and replies. It fails after the call if the text is "bad"."""

    def on_command(ctx: ActorContext[Any], count: int, message: tuple[str, ActorRef[None]]) -> int:
        text, reply_to = message
        act(text)
        if text == "bad":
            raise ValueError(text)
        reply_to.tell(None)
        return count + 1

    behavior = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="sender")
    return Behaviors.supervise(behavior, OneForOneStrategy())


async def ask_bad_and_good(system: ActorSystem, ref: ActorRef[Any]) -> None:
    with pytest.raises(ActorFailedError):
        await system.ask(ref, lambda reply_to: ("bad", reply_to))
    await system.ask(ref, lambda reply_to: ("good", reply_to))


async def test_new_kind_of_ref_gets_only_the_messages_of_stored_changes() -> None:
    """D1."""
    new = NewRef()
    async with ActorSystem(store=MemoryStore()) as system:
        await ask_bad_and_good(system, system.spawn(durable(new.tell)))
    assert new.received == ["good"]


async def test_ref_of_a_client_gets_only_the_messages_of_stored_changes() -> None:
    """D1: a durable actor may send to another cluster."""
    received: list[str] = []
    arrived = anyio.Event()

    def receive(ctx: ActorContext[str], message: str) -> None:
        received.append(message)
        arrived.set()

    def reader(entity_id: str) -> Behavior[str]:
        return Behaviors.receive(receive)

    async with ClusteredActorSystem("other", "127.0.0.1", 0, "n1") as node, ActorSystem(store=MemoryStore()) as system:
        node.spawn(Behaviors.sharded(reader, num_shards=1), "reader")
        async with ClusterClient([node.self_node.address], "other") as client:
            await ask_bad_and_good(system, system.spawn(durable(client.entity_ref("reader", "one").tell)))
            with anyio.fail_after(10):
                await arrived.wait()
    assert received == ["good"]


async def test_durable_handler_does_not_hold_the_messages_of_other_threads() -> None:
    new = NewRef()

    def tell_in_thread(text: str) -> None:
        thread = Thread(target=new.tell, args=(text,))
        thread.start()
        thread.join()

    async with ActorSystem(store=MemoryStore()) as system:
        await ask_bad_and_good(system, system.spawn(durable(tell_in_thread)))
    assert new.received == ["bad", "good"]


class Telling:
    def tell(self, message: str) -> None: ...


@pytest.mark.parametrize(("bases", "members"), [((NewRef,), {"tell": Telling.tell}), ((Telling, NewRef), {})])
def test_ref_cannot_override_tell(bases: tuple[type, ...], members: dict[str, object]) -> None:
    with pytest.raises(TypeError, match=r"EagerRef overrides tell\(\).*rename the method to _tell_now"):
        type("EagerRef", bases, members)


def subclasses(cls: type[Any]) -> Iterator[type[Any]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


def test_all_refs_of_the_package_have_the_same_tell() -> None:
    for module in pkgutil.walk_packages(casty_trio.__path__, "casty_trio."):
        if module.name != "casty_trio.__main__":
            importlib.import_module(module.name)
    classes = [cls for cls in subclasses(ActorRef) if cls.__module__.startswith("casty_trio")]
    assert {"LocalRef", "RemoteRef", "ClientEntityRef"} <= {cls.__name__ for cls in classes}
    assert {cls.tell for cls in classes} == {ActorRef.tell}
