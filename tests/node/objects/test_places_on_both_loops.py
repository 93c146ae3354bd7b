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
COUNTERS: "ServiceKey[Call[Gated]]" = ServiceKey("counters")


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
async def open_caller(place: str, caller: str) -> AsyncIterator[Caller]:
    async with running_cluster(2 if caller == "another node" else 1) as nodes, AsyncExitStack() as stack:
        ref = await start_in(place, nodes[0])
        await nodes[0].proxy(Gated, ref).all()
        if place != "sharded":
            nodes[0].client_receptionist().register_service(ref)
        contacts = [nodes[0].self_node.address]

        def find(access: Any) -> Any:
            if place == "sharded":
                return access.entity_ref("counter", "ann")
            return access.resolve(ref.address) if access in nodes else access.service_ref(ref.path)

        if caller == "sync client":
            client = SyncClient(contacts, "shop")
            stack.push_async_callback(anyio.to_thread.run_sync, client.close)
            yield lambda name, timeout, *args: anyio.to_thread.run_sync(
                partial(client.proxy(Gated, find(client), call_timeout=timeout).call, getattr(Gated, name), *args)
            )
        else:
            access = await stack.enter_async_context(ClusterClient(contacts, "shop")) if caller == "client" else nodes[-1]
            target = ref if caller == "its node" else find(access)
            yield lambda name, timeout, *args: getattr(access.proxy(Gated, target, call_timeout=timeout), name)(*args)


async def check_results_and_errors(call: Caller) -> None:
    assert await call("add", 10, 2) == 2
    with pytest.raises(TooMuchError) as raised:
        await call("add", 10, 101)
    assert raised.value.limit == 100
    assert await call("all", 10) == (Entry(2),)
    with pytest.raises(ActorFailedError, match="KeyError"):
        await call("crash", 10)
    assert await call("all", 10) == ()  # it has restarted


async def check_cancellation_and_full_mailbox(call: Caller, *, can_cancel: bool) -> None:
    async def give_up(name: str, *args: object) -> None:
        if can_cancel:
            with anyio.move_on_after(0.15):
                await call(name, 10, *args)
        else:  # a thread can only time out
            with pytest.raises(AskTimeoutError):
                await call(name, 0.15, *args)

    Gated.gate = anyio.Event()
    Gated.has_started = anyio.Event()
    await give_up("wait")
    await Gated.has_started.wait()
    await give_up("add", 9)
    async with anyio.create_task_group() as group:
        for _ in range(6):
            group.start_soon(call, "add", 10, 1)
        await give_up("all")  # meanwhile, the calls above arrive, and so does the cancellation before them
        Gated.gate.set()
    assert await call("all", 10) == (Entry(50), *[Entry(1)] * 6)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("place", PLACES)
async def test_caller_sees_the_same_in_each_place(place: str, caller: str) -> None:
    """L23: a result, an `ApplicationError`, a bug, a restart, a cancelled caller and a full mailbox."""
    async with open_caller(place, caller) as call:
        await check_results_and_errors(call)
        await check_cancellation_and_full_mailbox(call, can_cancel=caller != "sync client")
