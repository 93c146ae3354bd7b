"""L23: one class in each place, with each caller. The caller sees the same everywhere."""

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorRef,
    Behavior,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    Mailbox,
    OneForOneStrategy,
    ServiceKey,
    SyncClient,
)
from casty_trio.errors import ActorFailedError, AskTimeoutError
from tests.actors.objects.classes import Counter, Entry, TooMuchError
from tests.cluster.membership.test_on_both_loops import running_cluster

pytestmark = pytest.mark.anyio

PLACES = ["actor", "child", "pool", "service", "singleton", "sharded"]
CALLERS = ["its node", "another node", "client", "sync client"]
MAILBOX = Mailbox(2)
RESTART = OneForOneStrategy()
COUNTERS: ServiceKey[Call[Gated]] = ServiceKey("counters")


class Gated(Counter):
    """Its method ``wait`` runs until the test opens the gate, which is in the same process."""

    gate: anyio.Event
    has_started: anyio.Event

    async def wait(self) -> None:
        Gated.has_started.set()
        await Gated.gate.wait()
        await self.add(50)


class Parent(Actor):
    async def start_child(self) -> ActorRef[Call[Gated]]:
        return (await self.ctx.start(Gated, name="child", mailbox=MAILBOX, strategy=RESTART)).ref


def gated(entity_id: str = "") -> Behavior[Call[Gated]]:
    return Behaviors.supervise(Behaviors.of(Gated), RESTART)


async def start_in(place: str, node: ClusteredActorSystem) -> ActorRef[Any]:
    match place:
        case "actor":
            return (await node.start(Gated, name="counter", mailbox=MAILBOX, strategy=RESTART)).ref
        case "child":
            return await (await node.start(Parent, name="parent")).start_child()
        case "pool":
            return node.spawn(Behaviors.pool(gated(), 1), "counter", mailbox=MAILBOX)
        case "service":
            return node.spawn(Behaviors.discoverable(gated(), key=COUNTERS), "counter", mailbox=MAILBOX)
        case "singleton":
            return node.spawn(Behaviors.singleton(gated()), "counter", mailbox=MAILBOX)
        case _:
            node.spawn(Behaviors.sharded(gated, num_shards=2, mailbox=MAILBOX), "counter")
            return node.entity_ref("counter", "ann")


Caller = Callable[..., Coroutine[Any, Any, Any]]
"""Calls a method by its name, with a timeout and arguments."""


@asynccontextmanager
async def open_callers(place: str, caller: str) -> AsyncIterator[list[Caller]]:
    """Yields a caller of the actor in ``place``, and one of a neighbour on its node. Both use the same connection."""
    async with running_cluster(2 if caller == "another node" else 1) as nodes, AsyncExitStack() as stack:
        ref = await start_in(place, nodes[0])
        await nodes[0].proxy(Gated, ref).all()
        neighbour = (await nodes[0].start(Gated, name="neighbour")).ref
        nodes[0].client_receptionist().register_service(neighbour)
        if place != "sharded":
            nodes[0].client_receptionist().register_service(ref)
        contacts = [nodes[0].self_node.address]

        def find(access: Any, target: ActorRef[Any]) -> Any:
            if caller == "its node":
                return target
            if place == "sharded" and target is ref:
                return access.entity_ref("counter", "ann")
            return access.resolve(target.address) if access in nodes else access.service_ref(target.path)

        if caller == "sync client":
            client = SyncClient(contacts, "shop")
            stack.push_async_callback(anyio.to_thread.run_sync, client.close)

            async def call(target: ActorRef[Any], name: str, timeout: float, *args: object) -> Any:
                proxy = client.proxy(Gated, find(client, target), call_timeout=timeout)
                return await anyio.to_thread.run_sync(proxy.call, getattr(Gated, name), *args)
        else:
            access = await stack.enter_async_context(ClusterClient(contacts, "shop")) if caller == "client" else nodes[-1]

            async def call(target: ActorRef[Any], name: str, timeout: float, *args: object) -> Any:
                return await getattr(access.proxy(Gated, find(access, target), call_timeout=timeout), name)(*args)

        yield [partial(call, ref), partial(call, neighbour)]


async def check_results_and_errors(call: Caller) -> None:
    assert await call("add", 10, 2) == 2
    with pytest.raises(TooMuchError) as raised:
        await call("add", 10, 101)
    assert raised.value.limit == 100
    assert await call("all", 10) == (Entry(2),)
    with pytest.raises(ActorFailedError, match="KeyError"):
        await call("crash", 10)
    assert await call("all", 10) == ()  # it has restarted


async def check_cancellation_and_full_mailbox(call: Caller, call_neighbour: Caller, *, can_cancel: bool) -> None:
    async def give_up(name: str, *args: object) -> None:
        if can_cancel:
            with anyio.move_on_after(0.15):
                await call(name, 10, *args)
        else:  # a thread can only time out
            with pytest.raises(AskTimeoutError):
                await call(name, 0.15, *args)

    Gated.gate = anyio.Event()
    Gated.has_started = anyio.Event()
    while not Gated.has_started.is_set():  # on a busy machine, the caller can give up before the method starts
        await give_up("wait")
    await give_up("add", 9)
    await call_neighbour("all", 10)  # the cancellations arrive before this call
    async with anyio.create_task_group() as group:
        for _ in range(6):
            group.start_soon(call, "add", 10, 1)
        await give_up("all")  # meanwhile, the calls above fill the mailbox
        Gated.gate.set()
    assert await call("all", 10) == (Entry(50), *[Entry(1)] * 6)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("place", PLACES)
async def test_caller_sees_the_same_in_each_place(place: str, caller: str) -> None:
    """L23: a result, an `ApplicationError`, a bug, a restart, a cancelled caller and a full mailbox."""
    async with open_callers(place, caller) as [call, call_neighbour]:
        await check_results_and_errors(call)
        await check_cancellation_and_full_mailbox(call, call_neighbour, can_cancel=caller != "sync client")
