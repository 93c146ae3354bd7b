"""Context variables (`contextvars`) of actors. An actor runs in the context of the code that spawned it."""

from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Directive,
    OneForOneStrategy,
)
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, wait_all_tasks_blocked
from tests.cluster.membership.simulated_clusters import cluster, run

pytestmark = pytest.mark.anyio

request: ContextVar[str] = ContextVar("request", default="-")

Ctx = ActorContext[Any]


@dataclass(frozen=True)
class Read:
    """Requests the value that the actor sees."""

    reply_to: ActorRef[str]


def reader(ctx: ActorContext[Read], message: Read) -> None:
    message.reply_to.tell(request.get())


def call_with(value: str, call: Callable[[], Any]) -> Any:
    """Call a function while the context variable has the given value."""
    token = request.set(value)
    try:
        return call()
    finally:
        request.reset(token)


@pytest.mark.parametrize("turns", [0, 1, 3])
async def test_actor_runs_in_the_context_of_the_code_that_spawns_it(turns: int) -> None:
    """L36: it does not matter how soon after the start of the system the actor is spawned."""
    async with ActorSystem() as system:
        for _ in range(turns):
            await anyio.lowlevel.checkpoint()
        refs = [call_with(value, lambda: system.spawn(Behaviors.receive(reader))) for value in ("a", "b")]
        assert [await system.ask(ref, Read) for ref in refs] == ["a", "b"]


async def test_child_runs_in_the_context_of_the_handler_that_spawns_it() -> None:
    """Three children, because the actor opens its nursery only for the first one."""

    async def parent(ctx: Ctx, message: Any) -> None:
        children = [call_with(value, lambda: ctx.spawn(Behaviors.receive(reader))) for value in ("a", "b")]
        children.append(ctx.spawn(Behaviors.receive(reader)))
        message.reply_to.tell([await ctx.ask(child, Read) for child in children])

    async with ActorSystem() as system:
        ref = call_with("parent", lambda: system.spawn(Behaviors.receive(parent)))
        for _ in range(2):
            values: Any = await system.ask(ref, Read)
            assert values == ["a", "b", "parent"]


async def test_background_tasks_and_timers_run_in_the_context_of_their_handler() -> None:
    """Two background tasks, because the actor opens its nursery only for the first one."""
    values: list[tuple[str, str]] = []
    complete = anyio.Event()

    async def record(name: str) -> None:
        values.append((name, request.get()))
        if len(values) == 5:
            complete.set()

    async def handle(ctx: Ctx, message: Any) -> None:
        if isinstance(message, str):
            await record(message)
            return
        for name in ("first", "second"):
            call_with(name, partial(ctx.start_soon, record, name))
        ctx.pipe_to_self(record("piped"), lambda _: "result")
        ctx.timers.once("later", 0.0, "timer")

    async with ActorSystem() as system:
        ref = call_with("actor", lambda: system.spawn(Behaviors.receive(handle)))
        ref.tell(1)
        await complete.wait()
    expected = {"first": "first", "second": "second", "piped": "actor", "result": "actor", "timer": "actor"}
    assert dict(values) == expected


async def test_background_task_of_a_durable_actor_runs_in_the_context_of_its_handler() -> None:
    """The task starts after the commit."""
    values: list[str] = []

    async def read_variable() -> str:
        return request.get()

    def on_command(ctx: Ctx, count: int, message: str) -> int:
        if message == "read":
            call_with("handler", lambda: ctx.pipe_to_self(read_variable()))
        else:
            values.append(message)
        return count + 1

    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="a")).tell("read")
        await wait_all_tasks_blocked()
    assert values == ["handler"]


async def test_restarted_actor_runs_in_the_same_context() -> None:
    """The context of the sender whose message caused the failure does not matter."""

    def fail_or_read(ctx: Ctx, message: Any) -> None:
        if message == "fail":
            raise ValueError(message)
        reader(ctx, message)

    strategy = OneForOneStrategy(decider=lambda _: Directive.restart)
    async with ActorSystem() as system:
        ref = call_with("a", lambda: system.spawn(Behaviors.supervise(Behaviors.receive(fail_or_read), strategy)))
        call_with("b", lambda: ref.tell("fail"))
        assert await system.ask(ref, Read) == "a"


def readers(entity_id: str = "") -> Behavior[Read]:
    return Behaviors.receive(reader)


def test_entities_and_singletons_run_in_the_context_that_spawned_their_type() -> None:
    """The context of the sender of the first message does not matter, on any node."""

    def spawn_types(system: ClusteredActorSystem) -> None:
        call_with("type", lambda: system.spawn(Behaviors.sharded(readers, num_shards=4), "entity"))
        call_with("single", lambda: system.spawn(Behaviors.singleton(readers()), "single"))

    async def scenario(sim: Simulation) -> None:
        request.set("sender")
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=spawn_types)
            for system in nodes.systems.values():
                for number in range(8):
                    assert await system.ask(system.entity_ref("entity", str(number)), Read) == "type"
                singleton = system.actor_at("/single")
                assert singleton is not None
                assert await system.ask(singleton, Read) == "single"

    run(scenario)


def test_entities_spawned_in_an_empty_context_do_not_use_that_of_a_sender() -> None:
    def spawn_types(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(readers, num_shards=4), "entity")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=spawn_types)
            request.set("sender")
            system = nodes.systems["n1"]
            for number in range(8):
                assert await system.ask(system.entity_ref("entity", str(number)), Read) == "-"

    Context().run(run, scenario)
