"""F11: ``run`` cannot use actors, topics, shared data and the store, but its steps and log handlers can."""

import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from types import FunctionType
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Behavior, Behaviors, Call, ClusteredActorSystem, Entity, Mailbox, Workflow, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.actors.objects.classes import Counter
from tests.actors.objects.desks import Desk, read
from tests.workflows.office import Job, Office, Script, open_office

pytestmark = pytest.mark.anyio


class Listener(Counter):
    async def on_start(self) -> None:
        self.ctx.system.pubsub.subscribe("amounts", self.ctx.adapter(self.add))


class Diary(Entity[int]):
    async def write(self, line: str) -> None:
        self.state += 1
        self.ctx.emit(line)


def counter(entity_id: str) -> Behavior[Call[Counter]]:
    return Behaviors.of(Counter)


async def unstarted_counter(node: TestSystem) -> Counter:
    """A sharded actor whose shard runs already, so that its first message starts it immediately."""
    node.spawn(Behaviors.sharded(counter, num_shards=1), "counters")
    await node.proxy(Counter, node.entity_ref("counters", "neighbour")).add()
    return node.proxy(Counter, node.entity_ref("counters", "ann"))


async def test_use_of_an_actor_or_a_topic_pauses_before_it_has_an_effect(office: Office) -> None:
    """F11: also if ``run`` catches the error."""
    node = office.node
    effects: list[object] = []
    recorder: Behavior[int] = Behaviors.receive(lambda ctx, number: effects.append(number))
    ref = node.spawn(recorder, "recorder")
    node.pubsub.subscribe("amounts", ref)
    node.pubsub.put(ref)
    sharded: Any = await unstarted_counter(node)
    desk = await node.start(Desk)
    visits = node.data.counter("visits")
    uses: dict[str, Callable[[], object]] = {
        "tell": lambda: ref.tell(1),
        "send": lambda: ref.send(1),
        "ask": lambda: node.ask(ref, lambda _: 1),
        "sharded tell": lambda: node.tell(sharded.add),
        "sharded send": lambda: sharded.ref.send(1),
        "sharded call": sharded.add,
        "stream": lambda: read(node, desk.count, 1),
        "publish": lambda: node.pubsub.publish("amounts", 1),
        "confirmed publish": lambda: node.pubsub.publish_confirmed("amounts", 1),
        "follow": lambda: AsyncExitStack().enter_async_context(node.pubsub.follow("amounts", int)),
        "subscribe": lambda: node.pubsub.subscribe("new", ref),
        "unsubscribe": lambda: node.pubsub.unsubscribe("amounts", ref),
        "send to a path": lambda: node.pubsub.send("/recorder", 1),
        "send to all": lambda: node.pubsub.send_to_all("/recorder", 1),
        "put": lambda: node.pubsub.put(desk.ref),
        "remove": lambda: node.pubsub.remove(ref),
        "barrier": lambda: node.barrier("ready", 1),
        "spawn": lambda: node.spawn(recorder, "new"),
        "sharded spawn": lambda: node.spawn(Behaviors.sharded(counter), "new"),
        "start": lambda: node.start(Counter, name="new"),
        "shared data": lambda: visits.add(1),
        "stop": lambda: node.stop(ref),
    }

    async def script(job: Job) -> None:
        with suppress(Exception):
            if inspect.isawaitable(result := uses[job.ctx.id]()):
                await result

    for name in uses:
        office.job = node.workflow(Job, name)
        await office.start(script)
        assert "run uses an actor, a topic" in (await office.job.info()).reason, name
    assert (effects, await sharded.all(), node.actor_at("/new"), node.actor_at("/recorder")) == ([], (), None, ref)
    assert (node.pubsub.send_to_all("/recorder", 1), node.pubsub.send_to_all(desk.ref.path, 1)) == (1, 0)


@pytest.mark.parametrize("method", ["put", "remove"])
async def test_change_of_the_paths_of_a_local_system_pauses(office: Office, method: str) -> None:
    async with ActorSystem() as local:
        lines = await local.start(Counter)

        async def script(job: Job) -> None:
            getattr(local.pubsub, method)(lines.ref)

        await office.start(script)
        assert "run uses an actor, a topic" in await office.reason()


STORE_READS: dict[str, Callable[[TestSystem], Awaitable[object]]] = {
    "find entities": lambda node: anext(node.find(Diary)),
    "find workflows": lambda node: anext(node.find(Job)),
    "history": lambda node: anext(node.history(node.entity(Diary, "ann"), str)),
    "follow": lambda node: anext(node.follow(node.entity(Diary, "ann"), str)),
    "projections": lambda node: node.projections(),
}


@pytest.mark.parametrize("name", STORE_READS)
async def test_read_of_the_store_pauses_in_run_and_works_in_a_step(office: Office, name: str) -> None:
    """F11."""
    office.node.serve(Diary)
    await office.node.entity(Diary, "ann").write("hello")

    async def read_store(job: Job) -> str:
        await STORE_READS[name](office.node)
        return "done"

    await office.start(read_store, read=read_store)
    assert "or the store, which each replay would repeat: do that in a step that is an 'async def'" in await office.reason()
    assert await office.correct(lambda job: job.act("read")) == "done"


@pytest.mark.parametrize("way", ["value", "read", "changes"])
async def test_read_of_a_shared_value_pauses(office: Office, way: str) -> None:
    """F11."""

    async def script(job: Job) -> object:
        visits = job.ctx.system.data.counter("visits")
        if way == "changes":
            async with visits.changes() as values:
                return await anext(values)
        return visits.value if way == "value" else await visits.read()

    await office.start(script)
    assert "shared data" in await office.reason()


async def test_step_uses_the_shared_value_that_run_has_named(office: Office) -> None:
    async def script(job: Job) -> object:
        visits = job.ctx.system.data.counter("visits")

        @step
        async def count() -> int:
            await visits.add(1)
            return visits.value

        return await count()

    assert await office.run(script) == 1


async def test_node_still_stores_shared_data_after_run_has_named_the_first_value(autojump_clock: MockClock) -> None:
    async def script(job: Job) -> None:
        job.ctx.system.data.flag("new-checkout")

    store = MemoryStore()
    async with open_office(store=store) as office:
        await office.run(script)
        await office.node.data.counter("visits").add(1)
        await anyio.sleep(10)
        # A stop would store the change in any case, so look while the node runs.
        assert await store.states("/shared data", ("", ""), 100)


async def test_plain_step_that_tells_is_advised_to_be_async() -> None:
    class Signup(Workflow[None, None]):
        def __init__(self, lines: Counter) -> None:
            self.lines = lines

        @step(attempts=1)
        def notify(self) -> None:
            self.ctx.system.tell(self.lines.add)

        async def run(self, _: None) -> None:
            await self.notify()

    # On virtual time, `TestSystem` would run the step without a thread.
    async with ClusteredActorSystem("site", store=MemoryStore()) as system:
        system.serve(Signup, await system.start(Counter))
        await system.workflow(Signup, "ann").start(None)
        with pytest.raises(WorkflowPausedError, match="define this function with async def"):
            await system.workflow(Signup, "ann").result()


def logging_to(emit: Callable[[], object]) -> Script:
    """A ``run`` that logs one line, for which a handler calls ``emit``."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            emit()

    async def script(job: Job) -> None:
        Handler().handle(logging.makeLogRecord({}))

    return script


@pytest.mark.parametrize("place", ["local", "sharded"])
async def test_log_handler_tells_an_actor(office: Office, place: str) -> None:
    """F11."""
    lines = await (office.node.start(Counter) if place == "local" else unstarted_counter(office.node))
    await office.run(logging_to(lambda: office.node.tell(lines.add)))
    assert await lines.add(0) == 1


@pytest.mark.parametrize("place", ["node", "local system"])
async def test_log_handler_publishes(office: Office, place: str) -> None:
    async with ActorSystem() as local:
        system = office.node if place == "node" else local
        lines = await system.start(Listener)
        await office.run(logging_to(lambda: system.pubsub.publish("amounts", 1)))
        assert await lines.add(0) == 1


async def test_log_handler_reads_a_shared_value(office: Office) -> None:
    values: list[int] = []
    await office.node.data.counter("visits").add(1)
    await office.run(logging_to(lambda: values.append(office.node.data.counter("visits").value)))
    assert values == [1]


async def test_refused_tell_of_a_log_handler_is_only_a_warning(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    lines = await office.node.start(Counter, mailbox=Mailbox(1, "reject"))

    def flood() -> None:
        for _ in range(3):
            office.node.tell(lines.add)

    await office.run(logging_to(flood))
    assert "a message of a log handler was not sent" in caplog.text


@pytest.mark.parametrize("module", ["logging_utils", "pdb_tools", "bdb_client"])
async def test_own_module_is_not_exempt_because_of_its_name(office: Office, module: str) -> None:
    lines = await office.node.start(Counter)
    call_through = FunctionType((lambda function: function()).__code__, {"__name__": module})

    async def script(job: Job) -> None:
        call_through(lambda: office.node.tell(lines.add))

    await office.start(script)
    assert "run uses an actor" in (await office.job.info()).reason
