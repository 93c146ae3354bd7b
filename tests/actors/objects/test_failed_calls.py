"""L23: which failures end only their call, and which ones end the object. A table of places is in ``tests/node/objects``."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack

import anyio
import pytest

from casty_trio import Actor, ActorContext, ActorSystem, Behavior, Behaviors, OneForOneStrategy, Terminated, reentrant
from casty_trio.errors import ActorFailedError, ActorStoppedError, ApplicationError
from casty_trio.events import ActorFailed
from casty_trio.testing import ActorFailures, UnexpectedFailureError
from tests.actors.objects.classes import RESUME, Counter
from tests.actors.objects.desks import Desk, later, open_desk, outcomes, read
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

each_method = pytest.mark.parametrize("method", ["ordinary", "work"], ids=["ordinary", "reentrant"])


@each_method
async def test_bug_fails_a_test_although_the_actor_continues(method: str) -> None:
    async def run_test() -> None:
        with ActorFailures():
            async with open_desk(strategy=None) as (_, desk):
                await outcomes(getattr(desk, method)(error="bug"))
                await desk.ordinary()

    with pytest.raises(UnexpectedFailureError, match="KeyError"):
        await run_test()


async def test_failure_does_not_stop_the_actor_that_awaits_the_call() -> None:
    class Front(Counter):
        async def relay(self) -> None:
            await back.crash()

    async with ActorSystem() as system:
        back, front = await system.start(Counter), await system.start(Front)
        assert await outcomes(front.add(), front.relay(), front.add(), back.add()) == [1, ActorFailedError, 2, 1]


@each_method
async def test_failure_during_a_stop_leaves_the_other_calls_their_grace_period(method: str) -> None:
    async with open_desk(strategy=None) as (system, desk):
        calls = desk.work(3, 7), getattr(desk, method)(1, error="bug"), system.stop(desk)
        assert await outcomes(*calls) == [7, ActorFailedError, None]


async def test_watchers_get_the_failure_of_a_method_that_has_stopped_its_actor() -> None:
    class Quitter(Actor):
        async def give_up(self) -> None:
            self.ctx.stop(self)
            raise ConnectionError

    class Watcher(Actor):
        async def on_start(self) -> None:
            self.ctx.watch(quitter)

        async def on_terminated(self, signal: Terminated) -> None:
            failures.append(type(signal.failure))

    failures: list[type] = []
    async with ActorSystem() as system:
        quitter = await system.start(Quitter)
        await system.start(Watcher)
        await outcomes(quitter.give_up(), anyio.sleep(1))
    assert failures == [ConnectionError]


@pytest.mark.parametrize("source", ["task", "hook"])
async def test_method_that_fails_outside_a_call_stops_the_actor(source: str) -> None:
    class Broken(Counter):
        async def on_start(self) -> None:
            if source == "task":
                self.ctx.start_soon(lambda: later(1, self.crash()))
            else:
                self.ctx.watch(child := await self.ctx.start(Counter))
                self.ctx.stop(child)

        async def on_terminated(self, signal: Terminated) -> None:
            await self.crash()

    async with ActorSystem() as system:
        broken = await system.start(Broken)
        assert await outcomes(later(2, broken.add())) == [ActorStoppedError]


@pytest.mark.parametrize("is_reentrant", [False, True])
async def test_failed_subscriber_of_failures_does_not_get_its_own_failure(is_reentrant: bool) -> None:
    """Otherwise, it would fail forever."""

    class Pager(Counter):
        async def on_start(self) -> None:
            page = self._page_concurrently if is_reentrant else self._page
            self.ctx.system.event_stream.subscribe(self.ctx.adapter(page), ActorFailed)

        async def _page(self, event: ActorFailed) -> None:
            await self.add()
            await anyio.sleep(0.1)
            raise ConnectionError

        @reentrant
        async def _page_concurrently(self, event: ActorFailed) -> None:
            await self._page(event)

    async with ActorSystem() as system:
        pager = await system.start(Pager)
        system.tell((await system.start(Counter)).crash)
        assert await later(5, pager.add(0)) == 1


@long_on_asyncio
@each_method
async def test_failure_that_repeats_for_ten_minutes_does_not_flood_the_log(
    method: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Each minute has one traceback, four single lines, and the number of the others."""
    async with open_desk(strategy=None) as (system, desk):
        for _ in range(600):
            for _ in range(10):
                system.tell(getattr(desk, method), error="bug")
            await anyio.sleep(1)
    records = [each for each in caplog.records if each.levelno >= logging.WARNING]
    omitted = [int(each.getMessage().split()[1]) for each in records if "were not logged" in each.getMessage()]
    assert len(records) <= 66
    assert sum(each.exc_info is not None for each in records) <= 11
    assert len(records) - len(omitted) + sum(omitted) == 6000


# --- A task group that the object has left open (L20) -----------------------------------------------------------------


class Connected(Desk):
    """Keeps the task group of its connection open between calls, as the client of a websocket does."""

    async def on_start(self) -> None:
        self._state = "open"
        self._stack = AsyncExitStack()
        group = await self._stack.enter_async_context(anyio.create_task_group())
        group.start_soon(self._read)

    async def _read(self) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            self._state = "dead"

    async def state(self) -> str:
        return self._state

    async def fail_with_frozen_error(self) -> None:
        raise FrozenError


class FrozenError(Exception):
    """Takes no notes."""

    def add_note(self, note: str, /) -> None:
        raise AttributeError


@pytest.mark.parametrize(
    ("strategy", "expected"), [(None, ActorStoppedError), (RESUME, "open")], ids=["stops", "restarts instead of resuming"]
)
@pytest.mark.parametrize("takes_notes", [True, False])
async def test_object_does_not_outlive_the_task_group_that_a_failure_closes(
    strategy: OneForOneStrategy | None, expected: object, takes_notes: bool
) -> None:
    """L20."""
    async with ActorSystem() as system:
        actor = await system.start(Connected, strategy=strategy)
        failing = actor.ordinary(error="bug") if takes_notes else actor.fail_with_frozen_error()
        assert await outcomes(failing, later(1, actor.state())) == [ActorFailedError, expected]


async def test_resume_after_a_failed_reentrant_call_does_not_keep_a_dead_connection() -> None:
    async with ActorSystem() as system:
        actor = await system.start(Connected, strategy=RESUME)
        assert await outcomes(actor.work(error="bug"), later(1, actor.state())) == [ActorFailedError, "open"]


async def test_refusal_and_failed_reentrant_call_leave_the_task_group_open() -> None:
    async with ActorSystem() as system:
        actor = await system.start(Connected)
        calls = actor.ordinary(error="refusal"), actor.work(error="bug"), later(1, actor.state())
        assert await outcomes(*calls) == [ApplicationError, ActorFailedError, "open"]


async def test_behaviour_still_resumes_after_a_failure_has_closed_its_task_group() -> None:
    async def receive(ctx: ActorContext[int], number: int) -> None:
        if not number:
            await AsyncExitStack().enter_async_context(anyio.create_task_group())
        inverses.append(1 / number)

    def setup(ctx: ActorContext[int]) -> Behavior[int]:
        starts.append(ctx)
        return Behaviors.receive(receive)

    inverses: list[float] = []
    starts: list[object] = []
    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.supervise(Behaviors.setup(setup), RESUME))
        ref.tell(0)
        ref.tell(2)
    assert (len(starts), inverses) == (1, [0.5])


class Lazy(Connected):
    """Connects in a reentrant call, whose end closes the task group again."""

    async def on_start(self) -> None:
        self._state = "new"

    @reentrant
    async def connect(self) -> None:
        await super().on_start()
        await anyio.sleep(1)

    @reentrant
    async def connect_in_stream(self) -> AsyncIterator[int]:
        await self.connect()
        yield 1 // 0


@pytest.mark.parametrize(
    ("strategy", "expected"), [(None, ActorStoppedError), (RESUME, "new")], ids=["stops", "restarts instead of resuming"]
)
@pytest.mark.parametrize("is_stream", [False, True])
async def test_object_does_not_outlive_the_task_group_of_a_reentrant_call(
    strategy: OneForOneStrategy | None, expected: object, is_stream: bool
) -> None:
    async with ActorSystem() as system:
        actor = await system.start(Lazy, strategy=strategy)
        failing = read(system, actor.connect_in_stream) if is_stream else actor.connect()
        assert await outcomes(failing, later(2, actor.state())) == [ActorFailedError, expected]


@pytest.mark.parametrize("loop_name", ["asyncio"])
async def test_object_does_not_outlive_its_failed_task_group_of_asyncio() -> None:
    class Native(Desk):
        async def on_start(self) -> None:
            group = await AsyncExitStack().enter_async_context(asyncio.TaskGroup())
            group.create_task(self.work(1, error="bug"))

    async with ActorSystem() as system:
        actor = await system.start(Native)
        assert await outcomes(actor.ordinary(2), later(3, actor.ordinary())) == [ActorFailedError, ActorStoppedError]


@pytest.mark.parametrize("loop_name", ["asyncio"])
async def test_method_that_awaits_a_cancelled_future_fails_only_its_call() -> None:
    class Waiter(Counter):
        async def wait(self) -> None:
            future = asyncio.get_running_loop().create_future()
            future.cancel()
            await future

    async with ActorSystem() as system:
        actor = await system.start(Waiter)
        assert await outcomes(actor.add(), actor.wait(), actor.add()) == [1, ActorFailedError, 2]


@pytest.mark.parametrize("loop_name", ["asyncio"])
async def test_reentrant_call_whose_task_is_cancelled_fails_only_that_call() -> None:
    class Engine(Counter):
        @reentrant
        async def generate(self) -> None:
            task = asyncio.current_task()
            assert task is not None
            asyncio.get_running_loop().call_later(1, task.cancel)
            await asyncio.sleep(10)

    async with ActorSystem() as system:
        engine = await system.start(Engine)
        assert await outcomes(engine.add(), engine.generate(), later(2, engine.add())) == [1, ActorFailedError, 2]


@pytest.mark.parametrize("method", ["fail", "fail_concurrently"])
async def test_timeout_that_a_failed_method_has_left_open_does_not_end_the_object(method: str) -> None:
    """A cancel scope without tasks belongs to no connection."""

    class Leaking(Counter):
        async def fail(self) -> None:
            await anyio.sleep(1)
            ExitStack().enter_context(anyio.move_on_after(5))
            raise KeyError

        @reentrant
        async def fail_concurrently(self) -> None:
            await self.fail()

    async with ActorSystem() as system:
        actor = await system.start(Leaking)
        assert await outcomes(actor.add(), getattr(actor, method)(), later(9, actor.add())) == [1, ActorFailedError, 2]
