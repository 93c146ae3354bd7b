"""`Carried`: which receivers have the values of a sender."""

import logging
import re
import sqlite3
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import anyio
import pytest
from opentelemetry import trace

from casty_trio import (
    Actor,
    ActorSystem,
    Behavior,
    Behaviors,
    Carried,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    Every,
    ServiceKey,
    SyncClient,
    Workflow,
    current_workflow,
    job,
    kept,
    reentrant,
    resource,
    step,
)
from casty_trio.errors import ActorFailedError, EncodeError, InvalidCallError, MissingValueError
from casty_trio.settings import Settings
from casty_trio.sql import Outbox
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from casty_trio.workflows import add_middleware
from tests.monitoring.traces import Traces

pytestmark = pytest.mark.anyio

USER = Carried("user", str)
DESKS = ServiceKey("desks")
GUARANTEES = (Path(__file__).parents[2] / "docs/reference/semantics/actors.md").read_text(encoding="utf-8")
TABLE = dict(re.findall(r"^\| (.+) \| (yes|no) \|$", GUARANTEES.partition("**L44.")[2].partition("**L45.")[0], re.MULTILINE))

seen: list[str] = []


@pytest.fixture(autouse=True)
def nothing_seen() -> None:
    seen.clear()


def look() -> None:
    seen.append(USER.get("nobody"))


def as_user(user):
    return nullcontext() if user == "nobody" else USER.set(user)


class Desk(Actor):
    async def look(self) -> None:
        look()

    @reentrant(limit=1)
    async def beside(self) -> None:
        await anyio.lowlevel.checkpoint()
        look()

    @reentrant
    async def items(self) -> AsyncIterator[int]:
        look()
        yield 1

    async def start_task(self) -> None:
        self.ctx.start_soon(self.look)

    async def plan(self) -> None:
        self.ctx.schedule("look", 1, self.look)

    async def subscribe(self, topic: str) -> None:
        self.ctx.system.pubsub.subscribe(topic, self.ctx.adapter(self._on_news))

    async def _on_news(self, news: int) -> None:
        look()

    async def look_and_leave(self) -> None:
        look()
        self.ctx.passivate()

    async def who(self) -> str:
        return USER.get()

    async def change(self) -> None:
        USER.set("changed")


class Diary(Actor):
    days = kept(int)

    async def look(self) -> None:
        look()

    async def plan(self) -> None:
        self.ctx.schedule_kept("look", 1, self.look)


class Visitor(Actor):
    def __init__(self) -> None:
        look()

    @resource
    async def door(self) -> AsyncIterator[None]:
        look()
        yield
        look()

    async def leave(self) -> None:
        self.ctx.stop(self)


class Ledger(Entity[int]):
    async def look(self) -> None:
        look()

    async def forward(self) -> None:
        self.state += 1
        self.ctx.tell(self.ctx.entity(Ledger, "other").look)
        self.ctx.system.tell(self.ctx.system.proxy(Desk, "a").look)
        self.ctx.system.tell(self.ctx.system.proxy(Diary, "a").look)

    async def plan(self) -> None:
        self.ctx.schedule("look", 1, self.look)

    async def publish(self, topic: str) -> None:
        self.state += 1
        self.ctx.system.pubsub.publish(topic, 1)


@job
def report() -> None:
    look()


class Trip(Workflow[None, None]):
    @step
    async def look(self) -> None:
        look()

    async def run(self, argument: None) -> None:
        await self.look()
        await self.ctx.entity(Ledger, "a").look()
        await self.ctx.child(report)


class Curious(Workflow[None, None]):
    async def run(self, argument: None) -> None:
        look()


def looker(ctx, message: int) -> None:
    look()


def new_subscriber(name: str) -> Behavior[int]:
    def handle(ctx, message: int) -> None:
        if message:
            look()
        else:
            ctx.system.pubsub.subscribe(name, ctx.self)

    return Behaviors.receive(handle)


# Each way makes the receivers in one row of the table call `look`. ``name`` is new each time.


async def calls(system, name):
    await (await system.start(Desk)).look()
    await system.proxy(Desk, "a").look()
    await system.proxy(Desk, "a").beside()
    await system.entity(Ledger, "a").look()
    await system.entity(Ledger, "a", idempotency_key=name).look()


async def tells(system, name):
    system.tell(system.proxy(Desk, "a").look)
    system.tell(system.proxy(Desk, "a").beside)
    await system.spawn(Behaviors.receive(looker)).send(1)


async def streams(system, name):
    async with system.stream(system.proxy(Desk, "a").items) as items:
        await anext(items)


async def routers(system, name):
    pool = system.spawn(Behaviors.discoverable(Behaviors.pool(Desk, 2), key=DESKS))
    for target in (pool, DESKS, system.spawn(Behaviors.singleton(Desk), name)):
        await system.proxy(Desk, target).look()
        system.tell(system.proxy(Desk, target).look)


async def broadcasts(system, name):
    everyone = system.spawn(Behaviors.broadcasted(Behaviors.receive(looker)), name)
    everyone.tell(1)

    def forward(ctx, state: int, message: int) -> int:
        everyone.tell(message)
        return state + 1

    system.spawn(Behaviors.durable_state(entity_id=name, initial_state=0, on_command=forward)).tell(1)


async def stashes(system, name):
    def closed(ctx, message: int):
        if message:
            USER.set("the handler")
            return ctx.stash.add(message)
        ctx.stash.unstash_all()
        return Behaviors.receive(looker)

    ref = system.spawn(Behaviors.receive(closed))
    ref.tell(1)
    with USER.set("the opener"):
        ref.tell(0)


async def pipes(system, name):
    def handle(ctx, message: int | None) -> None:
        if message is None:
            look()
        else:
            ctx.pipe_to_self(anyio.lowlevel.checkpoint())

    system.spawn(Behaviors.receive(handle)).tell(1)


async def stored_tells(system, name):
    def forward(ctx, state: int, message: int) -> int:
        system.tell(system.proxy(Diary, "a").look)
        system.tell(system.proxy(Desk, "a").look)
        return state + 1

    system.spawn(Behaviors.durable_state(entity_id=name, initial_state=0, on_command=forward)).tell(1)
    await system.entity(Ledger, "a").forward()


async def jobs(system, name):
    await (await system.job(report).start()).result()


async def steps(system, name):
    await system.workflow(Trip, name).start(None)


async def runs(system, name):
    await system.workflow(Curious, name).start(None)


async def schedules(system, name):
    await system.schedules.set(name, report, Every(seconds=60))
    await system.advance(60)
    await system.schedules.delete(name)


async def lives(system, name):
    await (await system.start(Visitor)).leave()
    await system.proxy(Visitor, name).leave()


async def tasks(system, name):
    await system.proxy(Desk, "a").start_task()


async def timers(system, name):
    for receiver in (system.proxy(Desk, "a"), system.proxy(Diary, "a"), system.entity(Ledger, "a")):
        await receiver.plan()
    await system.advance(1)


async def topics(system, name):
    await (await system.start(Desk)).subscribe(name)
    system.entity_ref("subscribers", name).tell(0)
    await anyio.wait_all_tasks_blocked()
    system.pubsub.publish(name, 1)
    await system.pubsub.publish_confirmed(name, 1)
    await system.entity(Ledger, "a").publish(name)


async def watchers(system, name):
    watched = system.spawn(Behaviors.receive(lambda ctx, message: Behaviors.stopped()))

    def watch(ctx, message: int) -> None:
        ctx.watch(watched)
        watched.tell(1)

    system.spawn(Behaviors.receive(watch, on_signal=looker)).tell(1)


WAYS = {
    "a call": (calls, 5),
    "a tell or `send`": (tells, 3),
    "a stream": (streams, 1),
    "a call or a tell by key, to a pool, or to a singleton": (routers, 6),
    "a broadcast": (broadcasts, 2),
    "a stashed message": (stashes, 1),
    "the result of `pipe_to_self`": (pipes, 1),
    "a tell of an entity or a durable behaviour": (stored_tells, 5),
    "a job": (jobs, 1),
    "the steps, calls and children of a workflow": (steps, 3),
    "the `run` of a workflow": (runs, 1),
    "the runs of a schedule": (schedules, 1),
    "the start, the resources and the end of an actor": (lives, 6),
    "a task of `ctx.start_soon`": (tasks, 1),
    "a timer, also a stored one": (timers, 3),
    "a subscriber of a topic": (topics, 6),
    "a watcher": (watchers, 1),
}


@pytest.mark.parametrize("is_traced", [False, True], ids=["plain", "traced"])
@pytest.mark.parametrize("row", sorted({*TABLE, *WAYS}))
async def test_table_of_the_guarantee_is_true(row, is_traced):
    """L44. The types are served with a value, which no receiver may get."""
    way, receivers = WAYS[row]
    traces = Traces()
    async with TestSystem(settings=Settings(traces=traces.settings) if is_traced else None) as system:
        with USER.set("the operator"):
            for each in (Ledger, report, Trip, Curious):
                system.serve(each)
            for each in (Desk, Diary, Visitor):
                system.spawn(Behaviors.sharded(each))
            system.spawn(Behaviors.sharded(new_subscriber), "subscribers")

        for user in ("ann", "nobody", "bob"):
            seen.clear()
            with as_user(user), traces.span("request") if is_traced else nullcontext():
                await way(system, user)
            with anyio.move_on_after(5):
                while len(seen) < receivers:  # `settle` does not wait for behaviours
                    await system.settle()
            await system.settle()
            assert seen == [user if TABLE[row] == "yes" else "nobody"] * receivers


USERS = ["ann", "nobody", "bob", "nobody", "nobody", "eve"]


@pytest.mark.parametrize("method", ["look", "beside", "look_and_leave"])
async def test_queued_tells_keep_their_values_in_a_batch_a_line_and_a_passivation(method):
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Desk))
        for user in USERS:
            with as_user(user):
                system.tell(getattr(system.proxy(Desk, "a"), method))
        await system.settle()
    assert seen == USERS


async def test_value_that_a_method_sets_reaches_neither_its_caller_nor_the_next_message():
    async with ActorSystem("app") as system:
        desk = await system.start(Desk)
        for method in (desk.look, desk.change, desk.look):
            system.tell(method)
        await desk.change()
        look()
    assert seen == ["nobody"] * 3


async def test_constructor_of_an_entity_has_no_values_in_any_call():
    @dataclass
    class Visits:
        count: int = 0

    class Door(Entity[Visits]):
        def __init__(self) -> None:
            self.builder = USER.get("nobody")

        async def knock(self) -> list[str]:
            return [self.builder, USER.get()]

    async with TestSystem() as system:
        system.serve(Door)
        for user in ("ann", "bob"):
            with USER.set(user):
                assert await system.entity(Door, "front").knock() == ["nobody", user]


async def test_clients_carry_values_and_get_the_error_for_a_missing_one():
    def blocking(address):
        with SyncClient([address], "app") as client, USER.set("bob"):
            return client.proxy(Desk, "a").call(Desk.who)

    async with ClusteredActorSystem("app") as node, ClusterClient([node.address], "app") as client:
        node.spawn(Behaviors.sharded(Desk))
        with USER.set("ann"):
            assert await client.proxy(Desk, "a").who() == "ann"
        with pytest.raises(MissingValueError, match="carries no 'user'"):
            await client.proxy(Desk, "a").who()
        assert await anyio.to_thread.run_sync(blocking, node.address) == "bob"


async def test_outbox_stores_the_values_of_its_caller(tmp_path):
    database = str(tmp_path / "app.db")
    outbox = Outbox(database)

    def request():
        with USER.set("ann"), closing(sqlite3.connect(database)) as session, session:
            session.execute("BEGIN")
            outbox.tell_sync(session, outbox.entity(Ledger, "a").look)
            outbox.job(report).start_sync(session)

    async with TestSystem() as system:
        system.serve(Ledger)
        system.serve(report)
        system.attach_outbox(outbox)
        await anyio.to_thread.run_sync(request)
        await system.settle()
    assert seen == ["ann", "ann"]


other_library = {}


@job
async def start_report() -> None:
    other_library["user"] = "bob"
    await current_workflow().system.job(report).start()


async def test_carry_of_a_job_middleware_replaces_the_value_that_a_step_has_inherited():
    other_library["user"] = "ann"
    with ExitStack() as stack:
        stack.callback(add_middleware(lambda attempt: nullcontext(), carry=other_library.copy))
        async with TestSystem() as system:
            system.serve(start_report)
            system.serve(report)
            await system.job(start_report).start()
            await system.settle()
    assert seen == ["bob"]


# --- Values ---------------------------------------------------------------------------------------------------------------


@dataclass
class Caller:
    roles: list[str]


CALLER = Carried("caller", Caller)


def test_value_is_a_copy():
    caller = Caller(["reader"])
    with CALLER.set(caller):
        caller.roles.append("admin")
        CALLER.get().roles.append("admin")
        assert CALLER.get() == Caller(["reader"])


def test_end_of_a_block_restores_the_previous_value():
    with USER.set("ann"):
        with USER.set("bob"):
            look()
        look()
    look()
    assert seen == ["bob", "ann", "nobody"]


@pytest.mark.parametrize(("variable", "value"), [(USER, 7), (USER, "\ud800"), (CALLER, "ann"), (CALLER, Caller([7]))])
def test_value_that_does_not_fit_is_refused(variable, value):
    with pytest.raises(EncodeError):
        variable.set(value)


def test_values_have_a_common_limit():
    with USER.set("a" * 5000), pytest.raises(InvalidCallError, match="8192"):
        CALLER.set(Caller(["a" * 5000]))


def test_value_of_another_type_raises_despite_a_default():
    with Carried("caller", int).set(7), pytest.raises(MissingValueError, match="does not fit"):
        CALLER.get(None)


# --- The log --------------------------------------------------------------------------------------------------------------


class Broken(Actor):
    async def plain(self) -> None:
        raise ValueError("a bug")

    @reentrant
    async def beside(self) -> None:
        raise ValueError("a bug")

    @reentrant
    async def items(self) -> AsyncIterator[int]:
        yield 1
        raise ValueError("a bug")


class BrokenLedger(Entity[int]):
    async def plain(self) -> None:
        raise ValueError("a bug")

    async def forward(self) -> None:
        self.ctx.tell(self.plain)


@job(attempts=1)
def broken_job() -> None:
    raise ValueError("a bug")


async def tell(system, method):
    system.tell(method)


async def read(system, method):
    async with system.stream(method) as items:
        return [item async for item in items]


FAILURES = {
    "call": lambda system: system.proxy(Broken, "a").plain(),
    "reentrant call": lambda system: system.proxy(Broken, "a").beside(),
    "tell": lambda system: tell(system, system.proxy(Broken, "a").plain),
    "reentrant tell": lambda system: tell(system, system.proxy(Broken, "a").beside),
    "stream": lambda system: read(system, system.proxy(Broken, "a").items),
    "entity": lambda system: system.entity(BrokenLedger, "a").plain(),
    "stored tell": lambda system: system.entity(BrokenLedger, "a").forward(),
    "job": lambda system: system.job(broken_job).start(),
}


@pytest.mark.parametrize("kind", FAILURES)
async def test_log_record_of_a_failure_has_the_values_and_the_trace_of_its_call(kind):
    records = []

    class Collect(logging.Handler):
        def emit(self, record):
            records.append((record.user, trace.get_current_span().get_span_context().trace_id))

    handler = Collect(logging.WARNING)
    handler.addFilter(USER)
    traces = Traces()
    logging.getLogger().addHandler(handler)
    try:
        async with ClusteredActorSystem("app", store=MemoryStore(), settings=Settings(traces=traces.settings)) as system:
            system.spawn(Behaviors.sharded(Broken))
            system.serve(BrokenLedger)
            system.serve(broken_job)
            with USER.set("ann"), traces.span("request") as span, suppress(ActorFailedError):
                await FAILURES[kind](system)
            with anyio.fail_after(20):
                while not records:
                    await anyio.wait_all_tasks_blocked()
            assert set(records) == {("ann", span.get_span_context().trace_id)}
    finally:
        logging.getLogger().removeHandler(handler)
