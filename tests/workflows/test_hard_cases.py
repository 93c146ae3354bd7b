"""Cases that workflow engines often get wrong: tasks, cancellation, children, patches, steps, messages and reused ids."""

import asyncio
import gc
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ApplicationError, Backoff, Workflow, WorkflowHandle, current_workflow, step
from casty_trio.errors import WorkflowExistsError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, long_on_asyncio]

Script: TypeAlias = Callable[["Play"], Awaitable[object]]

HOUR = 3_600.0
TENANT = ContextVar("TENANT", default="nobody")


@dataclass
class Note:
    text: str


@dataclass
class Stage:
    """The code of all plays by their argument, and the effects of their steps. Each input is followed by a replay."""

    system: TestSystem
    scripts: dict[str, Script] = field(default_factory=dict)
    effects: list[str] = field(default_factory=list)

    @property
    def play(self) -> WorkflowHandle[str, Any]:
        return self.system.workflow(Play, "main")

    async def start(self, main: Script, **children: Script) -> None:
        self.scripts.update(children, main=main)
        assert await self.play.start("main", reuse_id=True)
        await self.system.restart_entities()

    async def send(self, *words: str) -> None:
        for text in words:
            await self.play.send(Note(text))
            await self.system.restart_entities()

    async def advance(self, seconds: float) -> None:
        await self.system.advance(seconds)
        await self.system.restart_entities()

    async def cancel(self) -> None:
        await self.play.cancel()
        await self.system.restart_entities()

    async def result(self) -> Any:
        assert await self.play.status() != "running"
        return await self.play.result()


class Play(Workflow[str, Any]):
    def __init__(self, stage: Stage) -> None:
        self.stage = stage

    async def run(self, name: str) -> Any:
        return await self.stage.scripts[name](self)

    @step
    async def act(self, effect: str, seconds: float = 0) -> str:
        await anyio.sleep(seconds)
        self.stage.effects.append(effect)
        return effect

    @step
    async def ticket(self) -> int:
        self.stage.effects.append(self.ctx.call_id)
        return len(self.stage.effects)

    @step
    async def extend(self, items: list[str]) -> list[str]:
        items.append("step")
        return items

    async def note(self) -> str:
        return (await self.ctx.receive(Note)).text

    async def hold(self, name: str) -> None:
        """Wait for a cancellation, and compensate."""
        try:
            await self.ctx.sleep(100 * HOUR)
        finally:
            await self.act(f"release {name}")


@pytest.fixture
def stage(autojump_clock: MockClock, entity_system: TestSystem) -> Stage:
    stage = Stage(entity_system)
    entity_system.serve(Play, stage)
    return stage


@pytest.fixture
def pauses(actor_failures: ActorFailures) -> None:
    actor_failures.allow(WorkflowPausedError)


# Tasks


async def test_set_of_finished_tasks_has_the_same_order_in_a_replay(stage: Stage) -> None:
    async def script(play: Play) -> None:
        done, _ = await asyncio.wait([asyncio.create_task(play.act(name)) for name in "abcdefgh"])
        await play.act("".join(task.result() for task in done))
        await play.note()

    await stage.start(script)
    await stage.send("end")
    assert await stage.result() is None
    assert len(stage.effects) == 9


async def test_as_completed_gives_equal_steps_the_same_results_in_a_replay(stage: Stage) -> None:
    """F8."""
    seen: list[list[tuple[str, int]]] = []

    async def script(play: Play) -> None:
        async def draw(name: str) -> tuple[str, int]:
            return name, await play.ticket()

        seen.append([await each for each in asyncio.as_completed([asyncio.create_task(draw(name)) for name in "abcdefgh"])])
        await play.note()

    await stage.start(script)
    await stage.send("end")
    assert await stage.result() is None
    assert seen[1:] == seen[:1]


@pytest.mark.usefixtures("pauses")
async def test_as_completed_with_coroutines_pauses_before_any_step(stage: Stage) -> None:
    """F8: it starts them in the order of their addresses, so equal steps would swap their results in a replay."""

    async def script(play: Play) -> list[str]:
        return [await each for each in asyncio.as_completed([play.act("a"), play.act("b")])]

    await stage.start(script)
    with pytest.raises(WorkflowPausedError, match="pass it tasks"):
        await stage.result()
    assert stage.effects == []


async def test_message_sees_the_same_running_tasks_in_a_replay(stage: Stage) -> None:
    async def script(play: Play) -> list[bool]:
        async def work() -> None:
            await play.act("work")
            await asyncio.sleep(HOUR)

        task, states = asyncio.create_task(work()), []
        for _ in range(3):
            await play.note()
            states.append(task.done())
        return states

    await stage.start(script)
    await stage.send("early")
    await stage.advance(2 * HOUR)
    await stage.send("late", "end")
    assert await stage.result() == [False, True, True]


@pytest.mark.usefixtures("pauses")
async def test_bug_in_a_task_that_nobody_awaits_pauses(stage: Stage) -> None:
    """F7."""

    async def script(play: Play) -> None:
        async def bill() -> None:
            raise ZeroDivisionError

        asyncio.create_task(bill())  # noqa: RUF006 - the mistake under test
        await play.act("ship")

    await stage.start(script)
    with pytest.raises(WorkflowPausedError, match="ZeroDivisionError"):
        await stage.result()


@pytest.mark.usefixtures("pauses")
async def test_awaiting_a_cancelled_task_is_no_cancellation_of_the_workflow(stage: Stage) -> None:
    async def script(play: Play) -> None:
        reminder = asyncio.create_task(asyncio.sleep(HOUR))
        await play.act("ship")
        reminder.cancel()
        await reminder

    await stage.start(script)
    assert await stage.play.status() == "paused"


async def test_run_does_not_see_the_context_variables_of_its_callers(stage: Stage) -> None:
    async def script(play: Play) -> list[str]:
        first = await play.act(TENANT.get())
        TENANT.set("own")
        await play.note()
        return [first, TENANT.get()]

    token = TENANT.set("caller")
    await stage.start(script)
    await stage.send("end")
    assert TENANT.get() == "caller"
    TENANT.reset(token)
    assert await stage.result() == ["nobody", "own"]


@pytest.mark.parametrize("seconds", [math.inf, 1e18])
async def test_endless_sleep_can_be_cancelled(stage: Stage, seconds: float) -> None:
    await stage.start(lambda play: asyncio.gather(anyio.sleep(seconds), play.note()))
    assert await stage.play.status() == "running"
    await stage.cancel()
    assert await stage.play.status() == "cancelled"


# Leaving the memory


async def test_run_that_swallows_every_exception_leaves_the_memory_without_effects(stage: Stage) -> None:
    """F5."""

    async def script(play: Play) -> str:
        for _ in range(3):
            with suppress(BaseException):
                return await play.note()
            with suppress(BaseException):
                await play.act("complain")
        return "gave up"

    await stage.start(script)
    gc.collect()
    await stage.send("end")
    assert (await stage.result(), stage.effects) == ("end", [])


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Python reports the ignored GeneratorExit
@pytest.mark.parametrize("place", ["run", "asyncio task", pytest.param("anyio task", marks=pytest.mark.long)])
async def test_endless_loop_with_a_bare_except_is_not_left_to_the_garbage_collector(stage: Stage, place: str) -> None:
    """F11: outside its workflow, each operation would raise immediately, so the loop would block the node."""
    errors: set[type[BaseException]] = set()

    async def script(play: Play) -> None:
        async def poll() -> None:
            for _ in range(10_000):
                try:
                    await play.note()
                    return
                except BaseException as error:  # noqa: BLE001 - the mistake under test
                    errors.add(type(error))

        if place == "anyio task":
            async with anyio.create_task_group() as group:
                group.start_soon(poll)
        else:
            await (poll() if place == "run" else asyncio.create_task(poll()))

    await stage.start(script)
    await stage.send("end")
    gc.collect()
    assert await stage.result() is None
    assert errors == {asyncio.CancelledError, GeneratorExit}


async def test_abandoned_generator_cleans_up_once(stage: Stage) -> None:
    async def script(play: Play) -> None:
        async def pages() -> AsyncIterator[str]:
            try:
                yield await play.act("open")
            finally:
                await play.act("close")

        async for _ in pages():
            break
        await play.note()

    await stage.start(script)
    gc.collect()
    await stage.send("end")
    assert (await stage.result(), stage.effects) == (None, ["open", "close"])


async def test_suspended_generator_does_not_clean_up_when_its_workflow_leaves_the_memory(stage: Stage) -> None:
    """F5."""

    async def script(play: Play) -> None:
        async def pages() -> AsyncIterator[str]:
            try:
                yield await play.act("open")
            finally:
                await play.act("close")

        async for _ in pages():
            await play.note()

    await stage.start(script)
    gc.collect()
    assert stage.effects == ["open"]
    await stage.send("end")
    assert (await stage.result(), stage.effects) == (None, ["open", "close"])


# Cancellation


async def test_cancellation_is_not_lost_in_a_loop_of_steps_that_finish(stage: Stage) -> None:
    async def script(play: Play) -> None:
        async def finish() -> None:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(1)
            stage.effects.append("round")

        for _ in range(20):
            await play.ctx.step("finish", finish, replay_key="")

    stage.scripts["main"] = script
    await stage.play.start("main")
    await anyio.sleep(1.5)
    await stage.cancel()
    assert (await stage.play.status(), stage.effects) == ("cancelled", ["round", "round"])


async def test_wait_for_ends_a_task_group_whose_step_runs(stage: Stage) -> None:
    """A cancel scope of anyio cancels again in each turn of the loop, while the step waits for the end of its attempt."""

    async def script(play: Play) -> str:
        async def work() -> None:
            async with anyio.create_task_group() as group:
                group.start_soon(play.act, "slow", 100)

        with suppress(TimeoutError):
            await asyncio.wait_for(work(), 1)
        return await play.note()

    await stage.start(script)
    await stage.send("end")
    assert (await stage.result(), stage.effects) == ("end", [])


async def test_cancelling_steps_and_sleeps_logs_no_warning(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    stage.scripts["main"] = lambda play: asyncio.gather(play.act("a", 100), play.act("b", 100), play.ctx.sleep(HOUR))
    await stage.play.start("main")
    await anyio.sleep(1)
    await stage.cancel()
    await stage.advance(2 * HOUR)
    gc.collect()
    assert await stage.play.status() == "cancelled"
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_timer_of_a_cancelled_sleep_does_not_end_the_next_one(stage: Stage) -> None:
    async def script(play: Play) -> None:
        reminder = asyncio.create_task(play.ctx.sleep(HOUR))
        await play.note()
        reminder.cancel()
        await play.ctx.sleep(3 * HOUR)

    await stage.start(script)
    await stage.send("go")
    await stage.advance(2 * HOUR)
    assert await stage.play.status() == "running"
    await stage.advance(2 * HOUR)
    assert await stage.result() is None


@pytest.mark.parametrize("limit", [asyncio.timeout, anyio.fail_after], ids=["asyncio", "anyio"])
async def test_timeout_in_a_compensation_raises_timeout_error(stage: Stage, limit: Callable[[float], Any]) -> None:
    """F6."""

    async def script(play: Play) -> None:
        async def compensate() -> None:
            try:
                if limit is asyncio.timeout:
                    async with limit(HOUR):
                        await play.note()
                else:
                    with limit(HOUR):
                        await play.note()
            except TimeoutError:
                await play.act("escalate")

        async with play.ctx.saga() as saga:
            saga.on_failure(compensate)
            await play.note()

    await stage.start(script)
    await stage.cancel()
    await stage.advance(2 * HOUR)
    assert (await stage.play.status(), stage.effects) == ("cancelled", ["escalate"])


@pytest.mark.parametrize("kind", ["gather", "task group", "wait"])
async def test_cancelled_workflow_waits_for_the_compensation_of_all_asyncio_tasks(stage: Stage, kind: str) -> None:
    """F6: `gather` and `wait` return before their tasks have ended."""

    async def script(play: Play) -> None:
        async def slow() -> None:
            async with play.ctx.saga() as saga:
                saga.always(play.act, "release b")
                saga.always(asyncio.sleep, HOUR)
                await play.note()

        if kind == "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(play.hold("a"))
                group.create_task(slow())
        tasks = [asyncio.create_task(play.hold("a")), asyncio.create_task(slow())]
        await (asyncio.gather(*tasks) if kind == "gather" else asyncio.wait(tasks))

    await stage.start(script)
    await stage.cancel()
    await stage.advance(2 * HOUR)
    assert (await stage.play.status(), stage.effects) == ("cancelled", ["release a", "release b"])


async def test_asyncio_shield_ends_with_run_and_gives_a_warning(stage: Stage) -> None:
    async def script(play: Play) -> None:
        async def transfer() -> None:
            await play.act("withdraw")
            await asyncio.sleep(HOUR)
            await play.act("deposit")

        await asyncio.shield(transfer())

    await stage.start(script)
    await stage.cancel()
    await stage.advance(2 * HOUR)
    assert (await stage.play.status(), stage.effects) == ("cancelled", ["withdraw"])
    assert "some of its tasks still ran" in (await stage.play.info()).warnings[0]


async def test_timeout_does_not_swallow_a_cancellation_during_its_clean_up(stage: Stage) -> None:
    """F6."""

    async def script(play: Play) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(HOUR), play.ctx.saga() as saga:
                saga.always(play.act, "release")
                saga.always(asyncio.sleep, 2 * HOUR)
                await play.note()
        await play.act("go on")

    await stage.start(script)
    await stage.advance(2 * HOUR)
    await stage.cancel()
    await stage.advance(2 * HOUR)
    assert (await stage.play.status(), stage.effects) == ("cancelled", ["release"])


# Messages


async def test_concurrent_receives_keep_their_messages_in_a_replay(stage: Stage) -> None:
    await stage.start(lambda play: asyncio.gather(play.note(), play.note(), play.note()))
    await stage.send("a", "b", "c")
    assert await stage.result() == ["a", "b", "c"]


async def test_receive_that_loses_a_race_takes_no_message(stage: Stage) -> None:
    async def script(play: Play) -> str:
        tasks = [asyncio.create_task(play.note()), asyncio.create_task(play.act("fast"))]
        _, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        return await play.note()

    await stage.start(script)
    await stage.send("only")
    assert await stage.result() == "only"


async def test_receive_that_is_cancelled_while_a_message_waits_does_not_lose_it(stage: Stage) -> None:
    async def script(play: Play) -> object:
        await play.ctx.sleep(HOUR)
        task = asyncio.create_task(play.note())
        await asyncio.sleep(0)
        task.cancel()
        try:
            return await task
        except asyncio.CancelledError:
            return await play.note()

    await stage.start(script)
    await stage.send("only")
    await stage.advance(2 * HOUR)
    assert await stage.result() == "only"


async def test_draining_the_messages_finds_the_same_ones_in_a_replay(stage: Stage) -> None:
    async def script(play: Play) -> list[list[str]]:
        batches: list[list[str]] = []
        for _ in range(3):
            await play.ctx.sleep(HOUR)
            batches.append([])
            while note := await play.ctx.receive(Note, timeout=0):
                batches[-1].append(note.text)
        return batches

    await stage.start(script)
    for batch in (["a", "b"], [], ["c"]):
        await stage.send(*batch)
        await stage.advance(HOUR + 1)
    assert await stage.result() == [["a", "b"], [], ["c"]]


# Children and ids


async def test_second_child_with_the_same_id_raises(stage: Stage) -> None:
    async def script(play: Play) -> list[str]:
        twins = [play.ctx.child(Play, "child", id="twin") for _ in range(2)]
        return sorted(type(each).__name__ for each in await asyncio.gather(*twins, return_exceptions=True))

    await stage.start(script, child=lambda play: play.act("child"))
    assert (await stage.result(), stage.effects) == ([WorkflowExistsError.__name__, "str"], ["child"])


async def test_child_with_the_id_of_its_parent_raises(stage: Stage) -> None:
    async def script(play: Play) -> object:
        with suppress(WorkflowExistsError):
            return await play.ctx.child(Play, "main", id="main")
        return "taken"

    await stage.start(script)
    assert await stage.result() == "taken"


async def test_child_that_is_cancelled_before_it_has_started_does_not_stay(stage: Stage) -> None:
    """F10."""

    async def script(play: Play) -> None:
        task = asyncio.ensure_future(play.ctx.child(Play, "child", id="child"))
        await asyncio.sleep(0)
        task.cancel()

    async def child(play: Play) -> None:
        await play.ctx.sleep(HOUR)
        await play.act("orphan")

    await stage.start(script, child=child)
    assert await stage.result() is None
    await stage.advance(2 * HOUR)
    assert stage.effects == []


async def test_cancelled_child_with_a_taken_id_does_not_cancel_the_owner_of_the_id(stage: Stage) -> None:
    async def script(play: Play) -> None:
        task = asyncio.ensure_future(play.ctx.child(Play, "other", id="other"))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    stage.scripts["other"] = Play.note
    other = stage.system.workflow(Play, "other")
    await other.start("other")
    await stage.start(script)
    assert (await stage.result(), await other.status()) == (None, "running")


async def test_new_run_of_an_id_has_its_own_call_ids_random_values_and_children(stage: Stage) -> None:
    async def script(play: Play) -> None:
        await play.ticket()
        await play.act(str(play.ctx.uuid()))
        await play.ctx.child(Play, "child")

    for _ in range(2):
        await stage.start(script, child=Play.ticket)
        assert await stage.result() is None
    assert len(set(stage.effects)) == 6


async def test_new_run_of_an_id_inherits_no_message_timer_or_cancellation(stage: Stage) -> None:
    await stage.start(lambda play: play.ctx.sleep(HOUR))
    await stage.send("old")
    await stage.cancel()
    await stage.start(Play.note)
    await stage.advance(30 * 24 * HOUR)  # beyond the retention of the first run
    await stage.send("new")
    assert await stage.result() == "new"


async def test_step_of_a_killed_run_gives_no_result_to_the_next_run(stage: Stage) -> None:
    async def script(play: Play) -> str:
        async def stubborn() -> str:
            name = names.pop()
            with anyio.CancelScope(shield=True):
                await anyio.sleep(3)
            return name

        return await play.ctx.step("stubborn", stubborn, replay_key="")

    names = ["second", "first"]
    stage.scripts["main"] = script
    await stage.play.start("main")
    await anyio.sleep(1)
    await stage.play.cancel(force=True)
    await stage.start(script)
    assert await stage.result() == "second"


# Patches


@pytest.mark.parametrize("has_passed", [False, True])
async def test_patch_has_one_result_for_the_whole_run(stage: Stage, has_passed: bool) -> None:
    async def old(play: Play) -> None:
        for _ in range(3):
            await play.act(await play.note())

    async def new(play: Play) -> list[bool]:
        results = []
        for _ in range(3):
            text = await play.note()
            results.append(play.ctx.patched("loud"))
            await play.act(text.upper() if results[-1] else text)
        return results

    await stage.start(old)
    await stage.send(*["a"] * has_passed)
    stage.scripts["main"] = new
    await stage.send(*["b"] * (3 - has_passed))
    assert await stage.result() == [not has_passed] * 3


async def test_patch_before_a_running_sleep_is_false(stage: Stage) -> None:
    async def new(play: Play) -> None:
        if play.ctx.patched("greet"):
            await play.act("greet")
        await play.ctx.sleep(HOUR)

    await stage.start(lambda play: play.ctx.sleep(HOUR))
    stage.scripts["main"] = new
    await stage.send("wake up")
    await stage.advance(HOUR + 1)
    assert (await stage.result(), stage.effects) == (None, [])


# Steps


async def test_step_and_run_do_not_share_the_objects_that_they_change(stage: Stage) -> None:
    """A replay does not run the step, so it would not see the change."""
    seen: list[list[str]] = []

    async def script(play: Play) -> list[str]:
        items = ["run"]
        result = await play.extend(items)
        result.append("later")
        seen.append(items)
        await play.note()
        return result

    await stage.start(script)
    await stage.send("end")
    assert await stage.result() == ["run", "step", "later"]
    assert all(items == ["run"] for items in seen)


async def test_step_gets_its_arguments_as_they_were_at_the_call(stage: Stage) -> None:
    async def script(play: Play) -> list[str]:
        items = ["run"]
        task = asyncio.ensure_future(play.extend(items))
        await asyncio.sleep(0)
        items.clear()
        return await task

    await stage.start(script)
    assert await stage.result() == ["run", "step"]


@pytest.mark.parametrize("error", [asyncio.CancelledError, StopIteration, TimeoutError])
@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
async def test_unusual_exception_of_a_step_is_a_failed_attempt(
    stage: Stage, error: type[BaseException], is_async: bool
) -> None:
    """F9."""

    def flaky() -> int:
        if current_workflow().attempt == 1:
            raise error
        return current_workflow().attempt

    async def flaky_async() -> int:
        return flaky()

    function: Any = flaky_async if is_async else flaky
    await stage.start(lambda play: play.ctx.step("flaky", function, replay_key="", backoff=Backoff(HOUR, HOUR, jitter=0)))
    await stage.advance(HOUR + 1)
    assert await stage.result() == 2


@pytest.mark.usefixtures("pauses")
async def test_result_that_cannot_be_stored_pauses_without_more_attempts(stage: Stage) -> None:
    async def charge() -> Any:
        stage.effects.append("charge")
        return object()

    await stage.start(lambda play: play.ctx.step("charge", charge, replay_key=""))
    await stage.advance(HOUR)
    assert (await stage.play.status(), stage.effects) == ("paused", ["charge"])


@pytest.mark.usefixtures("pauses")
@pytest.mark.parametrize("text", ["\x00\udc80", "x" * 3_000_000], ids=["not unicode", "huge"])
async def test_any_error_message_of_a_step_can_be_stored(stage: Stage, text: str) -> None:
    async def fail() -> None:
        stage.effects.append("attempt")
        raise ValueError(text)

    await stage.start(lambda play: play.ctx.step("fail", fail, replay_key="", attempts=2))
    await stage.advance(HOUR)
    with pytest.raises(WorkflowPausedError, match="ValueError"):
        await stage.result()
    assert stage.effects == ["attempt", "attempt"]


@step
async def pop_all(items: list[str]) -> list[str]:
    taken = [items.pop() for _ in range(len(items))]
    if current_workflow().attempt == 1:
        raise ConnectionError
    return taken


async def test_attempt_does_not_see_how_an_earlier_one_has_changed_its_arguments(stage: Stage) -> None:
    stage.scripts["main"] = lambda play: pop_all(["a", "b"])
    await stage.play.start("main")
    assert await stage.play.result() == ["b", "a"]


class LimitError(ApplicationError):
    def __init__(self, *, limit: int) -> None:
        super().__init__(f"the limit is {limit}")
        self.limit = limit


async def test_error_with_its_own_constructor_is_the_same_in_a_replay(stage: Stage) -> None:
    async def charge() -> None:
        raise LimitError(limit=5)

    async def script(play: Play) -> None:
        with pytest.raises(LimitError) as caught:
            await play.ctx.step("charge", charge, replay_key="")
        await play.act(f"{caught.value}: {caught.value.limit}")
        await play.note()

    await stage.start(script)
    await stage.send("end")
    assert (await stage.result(), stage.effects) == (None, ["the limit is 5: 5"])
