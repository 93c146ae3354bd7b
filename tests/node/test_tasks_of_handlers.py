"""L1: a handler runs in the task of its actor, and each ask is a checkpoint, for each kind of handler and of caller."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import (
    Actor,
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    ServiceKey,
)
from casty_trio.errors import ActorStoppedError

pytestmark = pytest.mark.anyio

Ask = Callable[[], Awaitable[str]]

ASKS = 20

tasks: list[str | None] = []
"""The name of the task in which each handler has run."""


@dataclass(frozen=True)
class RecordTask:
    reply_to: ActorRef[str]


def plain_handler(ctx: ActorContext[RecordTask], request: RecordTask) -> None:
    tasks.append(anyio.get_current_task().name)
    request.reply_to.tell("done")


async def async_handler(ctx: ActorContext[RecordTask], request: RecordTask) -> None:
    plain_handler(ctx, request)


async def waiting_handler(ctx: ActorContext[RecordTask], request: RecordTask) -> None:
    await checkpoint()
    plain_handler(ctx, request)


class Recorder(Actor):
    async def record_task(self) -> str:
        tasks.append(anyio.get_current_task().name)
        return "done"


BEHAVIORS: dict[str, Behavior[Any]] = {
    "plain": Behaviors.receive(plain_handler),
    "async": Behaviors.receive(async_handler),
    "waiting": Behaviors.receive(waiting_handler),
    "method": Behaviors.of(Recorder),
}
RECORDERS: ServiceKey[Any] = ServiceKey("recorders")

with_each_handler = pytest.mark.parametrize("handler", BEHAVIORS)
with_each_caller = pytest.mark.parametrize("place", ["its node", "another node", "client"])


def ask_function(caller: ClusteredActorSystem | ClusterClient, ref: ActorRef[Any], handler: str) -> Ask:
    if handler == "method":
        return caller.proxy(Recorder, ref).record_task
    return lambda: caller.ask(ref, RecordTask)


@asynccontextmanager
async def idle_actor(handler: str, place: str) -> AsyncIterator[Ask]:
    """Start the actor ``/recorder``, and yield a function that asks it from ``place``."""
    async with ClusteredActorSystem("shop", messages=[RecordTask]) as node, AsyncExitStack() as stack:
        ref = node.spawn(Behaviors.discoverable(BEHAVIORS[handler], key=RECORDERS), "recorder")
        await ask_function(node, ref, handler)()  # the actor has started now

        caller: ClusteredActorSystem | ClusterClient = node
        if place == "another node":
            other = ClusteredActorSystem("shop", seed_nodes=[node.address], messages=[RecordTask])
            caller = await stack.enter_async_context(other)
            await other.wait_for(2)
            ref = other.resolve(ref.address)
        elif place == "client":
            client = await stack.enter_async_context(ClusterClient([node.address], "shop", messages=[RecordTask]))
            caller = client
            [service] = client.lookup(RECORDERS).instances
            ref = service.ref

        tasks.clear()
        yield ask_function(caller, ref, handler)


async def count_rounds(ask: Callable[[], Awaitable[object]]) -> int:
    """Ask `ASKS` times, and return how often another task has run meanwhile."""
    rounds = 0

    async def count() -> None:
        nonlocal rounds
        while True:
            rounds += 1
            await checkpoint()

    async with anyio.create_task_group() as group:
        group.start_soon(count)
        for _ in range(ASKS):
            await ask()
        group.cancel_scope.cancel()
        rounds_so_far = rounds
    return rounds_so_far + 1  # the other task may come later in the current round


@with_each_handler
@with_each_caller
async def test_handler_runs_in_the_task_of_its_actor(handler: str, place: str) -> None:
    async with idle_actor(handler, place) as ask:
        for _ in range(3):
            await ask()
    assert tasks == ["/recorder"] * 3


@with_each_handler
@with_each_caller
async def test_each_ask_is_a_checkpoint(handler: str, place: str) -> None:
    async with idle_actor(handler, place) as ask:
        assert await count_rounds(ask) >= ASKS

        with anyio.CancelScope() as scope:
            scope.cancel()
            await ask()
        assert scope.cancelled_caught
    assert len(tasks) == ASKS


async def test_ask_that_ends_immediately_lets_other_tasks_run() -> None:
    """L1."""

    async def ask_in_vain() -> None:
        with suppress(ActorStoppedError):
            await system.ask(ref, RecordTask)

    async with ActorSystem() as system:
        ref = system.spawn(BEHAVIORS["plain"])
        await system.stop(ref)
        assert await count_rounds(ask_in_vain) >= ASKS
