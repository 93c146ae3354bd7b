"""The mistakes that only a replay would punish show at the first run, and similar code that is correct passes."""

import inspect
import logging
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from unittest import mock
from uuid import UUID, uuid4

import anyio
import httpx
import pytest
import tenacity

from casty_trio import ApplicationError, Workflow, step, web
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, ScenarioSystem, TestSystem, WorkflowCheckError, check_workflow


async def result_of(system: ScenarioSystem, cls: Any, *arguments: object) -> object:
    system.serve(cls, *arguments)
    await system.workflow(cls, "1").start(None)
    return await system.workflow(cls, "1").result()


class Calling(Workflow[None, None]):
    def __init__(self, function: Callable[[], object]) -> None:
        self.function = function

    async def run(self, _: None) -> None:
        self.function()


@dataclass
class Ticket:
    id: UUID = field(default_factory=uuid4)


CALLS: dict[str, tuple[Callable[[], object], str]] = {
    "now": (lambda: datetime.now(UTC), "now"),
    "time": (lambda: time.time() + 1, "now"),
    "uuid4": (lambda: uuid4().hex, "uuid"),
    "default of a field": (lambda: Ticket().id, "uuid"),
    "random": (lambda: random.random() < 1, "random"),
    "choice": (lambda: random.choice("ab"), "random"),
}


@pytest.mark.parametrize("name", CALLS)
def test_check_names_the_line_and_the_replacement_of_a_call_whose_result_is_unused(name: str) -> None:
    function, replacement = CALLS[name]
    place = f"test_first_run.py:{function.__code__.co_firstlineno}"
    with pytest.raises(WorkflowCheckError, match=rf"^run calls .*{place}, .* use self\.ctx\.{replacement}\(\).*$"):
        check_workflow(lambda system: result_of(system, Calling, function))


def new_id() -> UUID:
    return uuid4()


class Stamping(Workflow[None, None]):
    def label(self) -> str:
        return str(new_id())

    async def run(self, _: None) -> None:
        self.ctx.log.info("%s %s", datetime.now(UTC), self.label())


async def test_serve_warns_about_calls_in_run_and_its_helpers(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    entity_system.serve(Stamping)
    text = "test: Stamping.run calls {}() at {}:{}, whose result differs in a replay: use self.ctx.{}()"
    assert [each for each in caplog.messages if "run calls" in each] == [
        text.format("datetime.now", __file__, Stamping.run.__code__.co_firstlineno + 1, "now"),
        text.format("uuid.uuid4", __file__, new_id.__code__.co_firstlineno + 1, "uuid"),
    ]


class Correct(Workflow[None, None]):
    def __init__(self, fake: list[float]) -> None:
        self.fakes = {"stamps": fake}
        self.done: list[int] = []

    @step
    async def stamp(self, seconds: int) -> None:
        await anyio.sleep(seconds)
        self.fakes["stamps"].append(time.time())

    async def work(self, seconds: int) -> None:
        try:
            await self.stamp(seconds)
        finally:
            self.done.append(seconds)

    async def run(self, _: None) -> None:
        async def draw() -> float:
            return random.random()

        logging.getLogger("shop").warning(random.Random(self.ctx.random()).choice("ab"))
        await self.ctx.gather(self.work(0), self.work(1))
        await self.ctx.step("draw", draw, replay_key="")


async def test_serve_accepts_steps_and_seeded_generators(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    entity_system.serve(Correct, [])
    assert "run calls" not in caplog.text


def test_check_accepts_fakes_logs_seeded_generators_and_changes_by_run() -> None:
    check_workflow(lambda system: result_of(system, Correct, []), orders=1, cancel=False)


class Collecting(Workflow[None, None]):
    def __init__(self, change: Callable[[Any], object]) -> None:
        self.change = change
        self.seen: dict[str, list[int]] = {"tea": []}

    @step
    async def collect(self) -> None:
        self.change(self)

    async def run(self, _: None) -> None:
        await self.collect()


class CollectingInThread(Collecting):
    async def run(self, _: None) -> None:
        await self.ctx.step("collect", lambda: self.change(self), replay_key="")


CHANGES: dict[str, Callable[[Any], object]] = {
    "self.seen": lambda workflow: workflow.seen.update(milk=[]),
    "self.seen['tea']": lambda workflow: workflow.seen["tea"].append(1),
}

ASSIGNMENTS: dict[str, Callable[[Any], object]] = {
    "assigns": lambda workflow: setattr(workflow, "seen", {}),
    "deletes": lambda workflow: delattr(workflow, "seen"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_check_finds_a_collection_of_self_that_a_step_changes(name: str) -> None:
    with pytest.raises(WorkflowCheckError) as raised:
        check_workflow(lambda system: result_of(system, Collecting, CHANGES[name]))
    assert str(raised.value).startswith(f"a step of Collecting changes {name}, and")


@pytest.mark.parametrize(
    ("cls", "verb"), [(Collecting, "assigns"), (Collecting, "deletes"), (CollectingInThread, "assigns")]
)
async def test_step_that_sets_an_attribute_of_self_is_paused(
    entity_system: TestSystem, actor_failures: ActorFailures, cls: type, verb: str
) -> None:
    actor_failures.allow(WorkflowPausedError)
    with pytest.raises(WorkflowPausedError, match=rf"collect {verb} self\.seen.*return the value"):
        await result_of(entity_system, cls, ASSIGNMENTS[verb])


class Waiting(Workflow[None, None]):
    async def run(self, _: None) -> None:
        await self.ctx.receive(Ticket)


@dataclass
class Note:
    pass


async def test_unread_messages_are_in_the_info_and_then_in_the_log(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    entity_system.serve(Waiting)
    handle = entity_system.workflow(Waiting, "1")
    await handle.start()
    for message in ({"id": "7"}, Note(), Note()):
        await handle.send(message)
    assert (await handle.info()).unread_messages == {"dict": 1, "Note": 2}
    await handle.send(Ticket())
    await handle.result()
    warnings = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    assert any("ended without receiving" in each and "dict" in each for each in warnings)


async def test_dashboard_shows_an_unread_message(entity_system: TestSystem) -> None:
    entity_system.serve(Waiting)
    await entity_system.workflow(Waiting, "1").start()
    await entity_system.workflow(Waiting, "1").send({"by": "annabel"})
    transport = httpx.ASGITransport(web.admin_app(entity_system, protected=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        page = await client.get("/entity", params={"type": "Waiting", "id": "1"})
    assert "annabel" in page.text.partition("it has not received them yet")[2]


class Nesting(Workflow[None, int]):
    @step
    def one(self) -> int:
        return 1

    @step
    def in_thread(self) -> int:
        one: Any = self.one()
        return int(one) + 1

    @step
    async def inner_id(self) -> str:
        return self.ctx.call_id

    @step
    async def outer(self) -> int:
        assert await self.inner_id() == self.ctx.call_id
        return await self.in_thread() + 1

    async def run(self, _: None) -> int:
        return await self.outer() * 10 + await self.in_thread()


async def test_step_calls_another_as_a_plain_function(entity_system: TestSystem) -> None:
    assert await result_of(entity_system, Nesting) == 32


def test_step_is_a_coroutine_function() -> None:
    assert all(map(inspect.iscoroutinefunction, (Nesting.one, Nesting.outer, Nesting().outer)))


@pytest.mark.parametrize("autospec", [None, True])
async def test_mock_of_a_step_can_be_awaited(autospec: bool | None) -> None:
    with (
        mock.patch.object(Nesting, "outer", autospec=autospec, return_value=5),
        mock.patch.object(Nesting, "in_thread", autospec=autospec, return_value=1),
    ):
        assert await Nesting().run(None) == 51


class Retrying(Workflow[None, int]):
    def __init__(self, calls: set[str]) -> None:
        self.calls = calls

    @tenacity.retry(stop=tenacity.stop_after_attempt(3))
    @step
    async def charge(self) -> int:
        self.calls.add(self.ctx.call_id)
        if len(self.calls) < 3:
            raise ApplicationError("declined")
        return len(self.calls)

    async def run(self, _: None) -> int:
        return await self.charge()


async def test_tenacity_retries_a_step(entity_system: TestSystem) -> None:
    assert await result_of(entity_system, Retrying, set[str]()) == 3
