"""F11: ``run`` cannot use actors and topics, but its log handlers can."""

import inspect
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from types import FunctionType
from typing import Any

import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, Call, Mailbox
from casty_trio.testing import TestSystem
from tests.actors.objects.classes import Counter
from tests.actors.objects.desks import Desk, read
from tests.workflows.office import Job, Office, Script

pytestmark = pytest.mark.anyio


class Listener(Counter):
    async def on_start(self) -> None:
        self.ctx.system.pubsub.subscribe("amounts", self.ctx.adapter(self.add))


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
        assert "run uses an actor or a topic" in (await office.job.info()).reason, name
    assert (effects, await sharded.all(), node.actor_at("/new"), node.actor_at("/recorder")) == ([], (), None, ref)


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
