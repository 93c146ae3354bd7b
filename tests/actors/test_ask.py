"""Asks: replies, errors, deadlines and cleanup, apart from time-outs (L5)."""

import contextlib
import gc
import math
import weakref
from functools import partial
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorRef, ActorSystem, Behavior, Behaviors, Mailbox
from casty_trio._base.errors import SelfAskError
from casty_trio._base.refs.address import ActorAddress
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskError,
    AskTimeoutError,
    MailboxFullError,
    RequestRefusedError,
    SystemClosedError,
    UnknownActorError,
    UsageError,
)
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import (
    Ctx,
    Fail,
    Gated,
    Get,
    Ref,
    ask_into,
    assert_no_message_lost,
    async_counter,
    counter,
    hung,
    silent,
)
from tests.actors.supervised_actors import checked_system
from tests.helpers.event_loops import running_tasks
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


async def test_ask_returns_the_reply_of_plain_and_coroutine_handlers() -> None:
    """L5."""
    async with ActorSystem() as system:
        for make in (counter, async_counter):
            ref = system.spawn(make(3))
            total: int = await system.ask(ref, Get)
            assert total == 3
        assert system.report().open_asks == 0


@pytest.mark.parametrize("factory", [Get, 3, None, "text"])
async def test_ask_without_a_message_factory_raises_a_usage_error(factory: Any) -> None:
    """L5: the caller gets the error, and no ask stays open."""
    async with ActorSystem() as system:
        ref = system.spawn(counter(3))
        if factory is Get:
            factory = Get(ref)  # a message instead of a factory
        with pytest.raises(UsageError, match="an ask takes a function of the reply ref"):
            await system.ask(ref, factory)
        assert system.report().open_asks == 0


@pytest.mark.parametrize("watch", [False, True])
@pytest.mark.parametrize("target", ["/counter", None])
async def test_ask_of_something_that_is_no_ref_raises_a_usage_error(target: Any, watch: bool) -> None:
    """Such as a path, or the result of a look-up that has found nothing."""
    async with ActorSystem("shop") as system:
        with pytest.raises(UsageError, match=f"ActorRef, not {target!r}"):
            await system.ask(target, Get, watch=watch)


async def test_another_actor_can_reply_after_the_handler_has_returned(autojump_clock: MockClock) -> None:
    """L5: if the asked actor fails later, the ask is not affected."""

    async def work(ctx: Ctx, message: Get) -> None:
        await anyio.sleep(2)
        message.reply_to.tell("done")

    def parent(ctx: Ctx, message: Any) -> None:
        if message == "fail":
            raise ValueError("later")
        ctx.system.spawn(Behaviors.receive(work)).tell(message)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(parent))
        results: list[Any] = []
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask_into, results, system, ref)
            await wait_all_tasks_blocked()
            ref.tell("fail")
        assert results == ["done"]
        assert anyio.current_time() == 2


async def test_stop_does_not_end_an_ask_whose_handler_has_returned(autojump_clock: MockClock) -> None:
    """L5: the runtime cannot know whether another actor will still reply, so the ask waits for its time-out."""

    def no_reply(ctx: Ctx, message: Any) -> None:
        return None

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(no_reply))
        results: list[Any] = []
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask_into, results, system, ref, 3.0)
            await wait_all_tasks_blocked()
            await system.stop(ref)
            assert results == []
        assert isinstance(results[0], AskTimeoutError)
        assert anyio.current_time() == 3


async def test_ask_of_a_stopped_actor_fails_immediately() -> None:
    """L5: its message is a dead letter."""
    async with ActorSystem() as system:
        ref = system.spawn(counter(), "stopped")
        await system.stop(ref)
        with pytest.raises(ActorStoppedError, match="/stopped"):
            await system.ask(ref, Get, timeout=math.inf)
        assert (message_counts(system).dead, system.report().open_asks) == (1, 0)
        assert_no_message_lost(system)


async def test_stop_fails_queued_asks_and_the_ask_being_handled(autojump_clock: MockClock) -> None:
    """L5: a queued ask fails when the actor stops; the ask being handled fails when its handler is cancelled."""
    results: list[Any] = []
    async with ActorSystem() as system:
        ref = system.spawn(hung())
        async with anyio.create_task_group() as nursery:
            for _ in range(3):
                nursery.start_soon(ask_into, results, system, ref, math.inf)
            await wait_all_tasks_blocked()
            await system.stop(ref, grace=2)
        assert anyio.current_time() == 2
        assert [type(each) for each in results] == [ActorStoppedError] * 3
        assert sum("while it handled" in str(each) for each in results) == 1
        assert (message_counts(system).handled, message_counts(system).dead) == (1, 2)


async def test_actor_that_stops_itself_fails_only_queued_asks() -> None:
    """L5: the ask on which the handler returned `stopped()` still gets its reply."""
    results: list[Any] = []

    def reply_and_stop(ctx: Ctx, message: Get) -> Behavior[Any]:
        message.reply_to.tell("bye")
        return Behaviors.stopped()

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(Behaviors.receive(reply_and_stop))
        nursery.start_soon(ask_into, results, system, ref)
        nursery.start_soon(ask_into, results, system, ref)
        await system.wait_stopped(ref)
    assert sorted(map(str, results))[1] == "bye"
    assert sum(isinstance(each, ActorStoppedError) for each in results) == 1


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_failed_handler_fails_its_ask_with_the_cause(make: Any) -> None:
    """L5: without a wait for the time-out. The next ask in the queue fails because the actor stops."""
    boom, results = ValueError("boom"), list[Any]()

    async def ask_and_fail(system: ActorSystem, ref: Ref) -> None:
        with pytest.raises(ActorFailedError, match="ValueError: boom") as caught:
            await system.ask(ref, lambda reply_to: Fail(boom, reply_to), timeout=math.inf)
        assert caught.value.__cause__ is boom

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(make())
        nursery.start_soon(ask_and_fail, system, ref)
        await wait_all_tasks_blocked()
        nursery.start_soon(ask_into, results, system, ref)
    assert isinstance(results[0], ActorStoppedError)


async def refuse(ctx: Ctx, message: Any) -> Behavior[Any]:
    return Behaviors.unhandled()


@pytest.mark.parametrize("handler", [lambda ctx, message: Behaviors.unhandled(), refuse], ids=["plain", "coroutine"])
async def test_ask_fails_immediately_if_the_handler_returns_unhandled(handler: Any) -> None:
    """L5."""
    async with ActorSystem() as system:
        with pytest.raises(RequestRefusedError, match="/picky does not handle the message"):
            await system.ask(system.spawn(Behaviors.receive(handler), "picky"), Get)


async def test_ask_succeeds_if_the_handler_replies_and_returns_unhandled() -> None:
    def reply(ctx: Ctx, message: Get) -> Behavior[Get]:
        message.reply_to.tell(1)
        return Behaviors.unhandled()

    async with ActorSystem() as system:
        assert await system.ask(system.spawn(Behaviors.receive(reply)), Get) == 1


async def test_ask_whose_message_is_stashed_goes_on_if_the_handler_returns_unhandled() -> None:
    def reply_later(ctx: Ctx, message: Any) -> Behavior[Any]:
        if message == "continue":
            ctx.stash.unstash_all()
            return counter(3)
        ctx.stash.add(message)
        return Behaviors.unhandled()

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(Behaviors.receive(reply_later))
        replies: list[Any] = []
        nursery.start_soon(ask_into, replies, system, ref)
        await wait_all_tasks_blocked()
        ref.tell("continue")
        await wait_all_tasks_blocked()
        assert replies == [3]


async def test_failure_on_a_later_message_does_not_fail_an_earlier_ask() -> None:
    """L5: also if both messages were handled in the same batch."""
    reply_refs: list[Ref] = []

    def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Get):
            reply_refs.append(message.reply_to)
        else:
            raise ValueError(message)

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(Behaviors.receive(receive))
        results: list[Any] = []
        nursery.start_soon(ask_into, results, system, ref)
        nursery.start_soon(ref.send, "boom")
        await system.wait_stopped(ref)
        assert results == []
        reply_refs[0].tell("late reply")
    assert results == ["late reply"]


async def test_ask_of_the_dead_letters_fails_immediately() -> None:
    """L5."""
    async with ActorSystem() as system:
        with pytest.raises(UnknownActorError):
            await system.ask(system.dead_letters, Get, timeout=math.inf)
        assert system.report().dead_letters == 1


@pytest.mark.parametrize("overflow", ["drop_new", "reject"])
async def test_ask_of_a_full_mailbox_fails_immediately(overflow: Any) -> None:
    """L5, L4: its message is a dead letter, and queued messages stay in the mailbox."""
    gated = Gated()
    async with ActorSystem() as system:
        ref = system.spawn(gated.behavior, mailbox=Mailbox(1, overflow=overflow))
        ref.tell("first")
        await gated.started.wait()
        ref.tell("queued")
        with pytest.raises(MailboxFullError):
            await system.ask(ref, Get, timeout=math.inf)
        assert (message_counts(system).dead, message_counts(system).queued) == (1, 1)
        assert_no_message_lost(system)
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["first", "queued"]


async def test_ask_dropped_as_the_oldest_message_fails_immediately() -> None:
    """L5."""
    gated, results = Gated(), list[Any]()
    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(gated.behavior, mailbox=Mailbox(1, overflow="drop_oldest"))
        ref.tell("first")
        await gated.started.wait()
        nursery.start_soon(ask_into, results, system, ref, math.inf)
        await wait_all_tasks_blocked()
        ref.tell("newer")
        await wait_all_tasks_blocked()
        assert isinstance(results[0], MailboxFullError)
        gated.gate.set()


@pytest.mark.parametrize("mailbox", [None, Mailbox(1)])
async def test_actor_that_asks_itself_gets_an_error_immediately(mailbox: Mailbox | None) -> None:
    """L5: it can catch the error and continue."""

    async def receive(ctx: Ctx, message: Get) -> None:
        with pytest.raises(SelfAskError, match=r"/worker asks itself.*\. Use tell instead, or ask in a task"):
            await ctx.ask(ctx.self, Get, timeout=math.inf)
        message.reply_to.tell("caught")

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive), "worker", mailbox=mailbox)
        for _ in range(2):
            reply: str = await system.ask(ref, Get)
            assert reply == "caught"
        assert message_counts(system).sent == 2


async def test_errors_of_nested_asks_are_chained_as_causes() -> None:
    """L5: an ask that fails in a coroutine handler fails that handler too."""

    def forwards_to(other: Ref) -> Behavior[Any]:
        async def receive(ctx: Ctx, message: Any) -> None:
            inner: Any = Get if isinstance(message, Get) else lambda reply_to: Fail(message.error, reply_to)
            reply: Any = await ctx.ask(other, inner)
            message.reply_to.tell(("via", reply))

        return Behaviors.receive(receive)

    async with ActorSystem() as system:
        chain = system.spawn(counter(7))
        for _ in range(5):
            chain = system.spawn(forwards_to(chain))
        nested: Any = await system.ask(chain, Get)
        for _ in range(5):
            assert nested[0] == "via"
            nested = nested[1]
        assert nested == 7
        boom = ValueError("deep")
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(chain, lambda reply_to: Fail(boom, reply_to))
        cause: BaseException | None = caught.value
        for _ in range(6):
            assert isinstance(cause, ActorFailedError)
            cause = cause.__cause__
        assert cause is boom


async def test_ten_thousand_asks_leave_no_tasks_deadlines_or_garbage() -> None:
    """L5: they do not need the garbage collector either."""
    async with ActorSystem() as system:
        ref = system.spawn(counter(), "counter")
        for _ in range(1_000):
            await system.ask(ref, Get)
        before = running_tasks()
        gc.collect()
        gc.disable()
        try:
            objects = len(gc.get_objects())
            for _ in range(10_000):
                await system.ask(ref, Get)
            assert len(gc.get_objects()) - objects < 1_000
        finally:
            gc.enable()
        assert running_tasks() == before
        assert len(runtime_of(system).deadlines._heap) <= 128
        assert (system.report().open_asks, message_counts(system).queued) == (0, 0)


async def test_errors_of_asks_are_in_no_reference_cycle(autojump_clock: MockClock) -> None:
    """L5: an error must not refer to a frame that refers to the error."""
    async with ActorSystem() as system:
        stopped, silent_actor = system.spawn(counter(), "stopped"), system.spawn(silent())
        await system.stop(stopped)

        async def fail(times: int) -> None:
            for number in range(times):
                with contextlib.suppress(AskError):
                    await system.ask((stopped, silent_actor)[number % 2], Get, timeout=0.1)

        await fail(200)
        gc.collect()
        gc.disable()
        try:
            await fail(200)
            gc.set_debug(gc.DEBUG_SAVEALL)
            gc.collect()
            assert [each for each in gc.garbage if isinstance(each, AskError)] == []
        finally:
            gc.set_debug(0)
            gc.garbage.clear()
            gc.enable()


async def test_cancelled_ask_does_not_keep_a_stopped_actor_in_memory() -> None:
    """The time-out of the ask is still an hour away."""
    async with ActorSystem() as system:
        ref = system.spawn(silent())
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(partial(system.ask, ref, Get, timeout=3600))
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        await system.stop(ref)
        actor = weakref.ref(ref)
        del ref
        gc.collect()
        assert actor() is None


async def test_completed_ask_cannot_be_found_by_its_path(autojump_clock: MockClock) -> None:
    async with ActorSystem() as system:
        reply_refs = list[Ref]()
        target: Ref = system.spawn(Behaviors.receive(lambda ctx, ref: reply_refs.append(ref)))
        with pytest.raises(AskTimeoutError):
            await system.ask(target, lambda ref: ref, timeout=1)
        start, _, number = reply_refs[0].path.rpartition("/")
        assert start == "/$asks"
        assert runtime_of(system).find_ask(int(number)) is None


async def test_asks_of_outside_tasks_fail_when_the_system_closes(autojump_clock: MockClock) -> None:
    """L5, L3: also if their handler has returned without a reply."""
    results: list[Any] = []
    async with anyio.create_task_group() as nursery:
        async with ActorSystem() as system:
            ref = system.spawn(silent())
            for timeout in (math.inf, 1_000.0):
                nursery.start_soon(ask_into, results, system, ref, timeout)
            await wait_all_tasks_blocked()
        closed_at = anyio.current_time()
    assert [type(each) for each in results] == [ActorStoppedError] * 2
    assert anyio.current_time() == closed_at
    with pytest.raises(SystemClosedError):
        await system.ask(ref, Get)


async def test_ask_whose_message_factory_raises_sends_nothing() -> None:
    """L5: the caller gets the error unchanged."""

    def factory(reply_to: Ref) -> Any:
        raise KeyError("mine")

    async with ActorSystem() as system:
        ref = system.spawn(counter())
        with pytest.raises(KeyError, match="mine"):
            await system.ask(ref, factory)
        assert (message_counts(system).sent, system.report().open_asks) == (0, 0)


@pytest.mark.parametrize("asks_itself", [False, True])
async def test_reply_to_an_ask_that_was_never_sent_is_a_dead_letter(asks_itself: bool) -> None:
    """L4, L5: the message factory may have passed on the reply ref before it failed."""
    reply_refs: list[Ref] = []

    def factory(reply_to: Ref) -> Any:
        reply_refs.append(reply_to)
        assert reply_to.path.startswith("/$asks/")
        if not asks_itself:
            raise KeyError("mine")

    async def ask_self(ctx: Ctx, message: Any) -> None:
        with pytest.raises(SelfAskError):
            await ctx.ask(ctx.self, factory)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(ask_self))
        if asks_itself:
            ref.tell("now")
            await wait_all_tasks_blocked()
        else:
            with pytest.raises(KeyError, match="mine"):
                await system.ask(ref, factory)
        [reply_to] = reply_refs
        assert runtime_of(system).find_ask(reply_to.address.incarnation) is None
        reply_to.tell("late")
        assert system.report().dead_letters == 1


class RefWithAddress(ActorRef[Any]):
    """A second ref to a recipient, as another process would decode it."""

    def __init__(self, address: ActorAddress) -> None:
        self._address = address

    @property
    def address(self) -> ActorAddress:
        return self._address

    def _tell_now(self, message: object) -> None: ...
    async def send(self, message: object) -> None: ...


async def test_reply_refs_have_unique_addresses_and_compare_by_value() -> None:
    """L5."""
    reply_refs: list[Ref] = []

    def keep_reply_ref(ctx: Ctx, message: Get) -> None:
        reply_refs.append(message.reply_to)
        message.reply_to.tell(message.reply_to.path)

    async with ActorSystem("named") as system:
        ref = system.spawn(Behaviors.receive(keep_reply_ref))
        paths: list[str] = [await system.ask(ref, Get) for _ in range(2)]
        assert len(set(paths)) == len(set(reply_refs)) == 2
        assert RefWithAddress(reply_refs[0].address) in set(reply_refs)
        assert reply_refs[0] != reply_refs[1]
        assert all(path.startswith("/$asks/") for path in paths)
        assert reply_refs[0].address.system == "named"


async def test_ask_of_an_actor_whose_setup_fails_gets_the_cause() -> None:
    """L5."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        raise ValueError("no such table")

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.setup(setup))
        with pytest.raises(ActorFailedError, match="before it could handle anything: ValueError: no such table") as raised:
            await system.ask(ref, Get)
        assert isinstance(raised.value.__cause__, ValueError)


# --- Deadlines --------------------------------------------------------------------------------------------------------


class DeadlineRecorder:
    """An actor that records `ctx.deadline` before and after it waits for `gate`."""

    def __init__(self) -> None:
        self.started, self.gate = anyio.Event(), anyio.Event()
        self.deadlines = list[float]()
        self.behavior: Behavior[Any] = Behaviors.receive(self._receive)

    async def _receive(self, ctx: Ctx, message: Get) -> None:
        self.deadlines.append(ctx.deadline)
        self.started.set()
        await self.gate.wait()
        self.deadlines.append(ctx.deadline)
        message.reply_to.tell(None)


@pytest.mark.parametrize(("timeout", "scope_timeout", "expected"), [(5.0, 0.5, 0.5), (0.5, 5.0, 0.5), (math.inf, 2.0, 2.0)])
async def test_deadline_of_an_ask_includes_cancel_scopes_of_the_caller(
    timeout: float, scope_timeout: float, expected: float, autojump_clock: MockClock
) -> None:
    """L5, L35: the earliest deadline counts. If a scope of the caller ends first, the ask raises no error."""
    async with checked_system() as system:
        recorder = DeadlineRecorder()
        ref = system.spawn(recorder.behavior)
        start = anyio.current_time()
        with (
            anyio.CancelScope(deadline=start + 60),
            anyio.CancelScope(deadline=start + scope_timeout),
            contextlib.suppress(AskTimeoutError),
        ):
            await system.ask(ref, Get, timeout=timeout)
        assert anyio.current_time() == start + expected
        assert recorder.deadlines == [start + expected]
        recorder.gate.set()
        await wait_all_tasks_blocked()
        assert recorder.deadlines[1] == start + expected  # also after the deadline


async def test_handler_sees_that_its_caller_was_cancelled(autojump_clock: MockClock) -> None:
    """L5: `ctx.deadline` becomes the time of the cancellation."""
    async with checked_system() as system:
        recorder = DeadlineRecorder()
        ref = system.spawn(recorder.behavior)
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(system.ask, ref, Get)
            await recorder.started.wait()
            await anyio.sleep(1)
            nursery.cancel_scope.cancel()
        ended = anyio.current_time()
        await anyio.sleep(1)
        recorder.gate.set()
        await wait_all_tasks_blocked()
        assert recorder.deadlines == [ended + 4, ended]
