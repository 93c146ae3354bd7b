"""Asks of actors that wait for their next message. `tests/node/test_tasks_of_handlers.py` has remote asks, too."""

import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import (
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    Directive,
    Mailbox,
    MailboxReceiveChannel,
    OneForOneStrategy,
    Terminated,
)
from casty_trio._actors.hosting.hosted_actor import HostedActor
from casty_trio._base.errors import SelfAskError
from casty_trio.errors import ActorFailedError, ActorStoppedError, CircularAskError
from casty_trio.events import DeadLetter, LoopBlocked, SpyEvent
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, async_counter, counter, recorder
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio

Ref = ActorRef[Any]

variable = ContextVar("variable", default="unset")


async def spawn_idle(system: ActorSystem, behavior: Behavior[Any], **options: Any) -> Ref:
    """Spawn an actor, and wait until it has started and waits for its first message."""
    ref = system.spawn(behavior, **options)
    await wait_all_tasks_blocked()
    return ref


async def test_queued_messages_are_handled_before_the_ask() -> None:
    """L1."""
    async with ActorSystem() as system:
        ref = await spawn_idle(system, counter())
        for number in range(1, 4):
            ref.tell(1)
            assert await system.ask(ref, Get) == number


async def test_messages_that_a_handler_sends_to_its_own_actor_are_handled_next() -> None:
    """L1."""
    received: list[Any] = []

    def receive(ctx: Ctx, message: Any) -> None:
        received.append(message)
        if isinstance(message, ActorRef):
            ctx.self.tell("later")
            message.tell(None)

    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.receive(receive))
        await system.ask(ref, lambda reply_to: reply_to)
        ref.tell("last")
        await wait_all_tasks_blocked()
        assert received[1:] == ["later", "last"]


@pytest.mark.parametrize("decision", ["restart", "stop", "resume"])
async def test_handler_that_raises_is_supervised(decision: str) -> None:
    """L2, L5: the ask fails with the cause, and the strategy of the actor decides."""
    strategy = OneForOneStrategy(decider=lambda error: Directive[decision])
    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.supervise(counter(1), strategy))
        ref.tell(5)
        await wait_all_tasks_blocked()
        with pytest.raises(ActorFailedError) as failed:
            await system.ask(ref, lambda reply_to: Fail(ValueError("no"), reply_to))
        assert isinstance(failed.value.__cause__, ValueError)
        if decision == "stop":
            with pytest.raises(ActorStoppedError):
                await system.ask(ref, Get)
        else:
            assert await system.ask(ref, Get) == {"restart": 1, "resume": 6}[decision]


async def test_circular_asks_of_idle_actors_fail() -> None:
    """L5."""
    errors: list[Exception] = []

    def asks(system: ActorSystem, target: Callable[[], Ref]) -> Behavior[Any]:
        async def receive(ctx: Ctx, reply_to: Ref) -> None:
            try:
                await ctx.ask(target(), lambda inner: inner)
            except CircularAskError as error:
                errors.append(error)
            reply_to.tell(None)

        return Behaviors.receive(receive)

    async with ActorSystem() as system:
        first = await spawn_idle(system, asks(system, lambda: second))
        second = await spawn_idle(system, asks(system, lambda: first))
        self_asking = await spawn_idle(system, asks(system, lambda: self_asking))
        await system.ask(first, lambda reply_to: reply_to)
        await system.ask(self_asking, lambda reply_to: reply_to)
        assert [type(error) for error in errors] == [CircularAskError, SelfAskError]


async def test_actor_that_stops_in_the_handler_fails_the_ask_and_notifies_watchers() -> None:
    """L5, L6."""
    signals: list[Any] = []

    def watcher(ref: Ref) -> Behavior[Any]:
        def setup(ctx: Ctx) -> Behavior[Any]:
            ctx.watch(ref)
            return Behaviors.receive(lambda ctx, message: None, on_signal=lambda ctx, signal: signals.append(signal))

        return Behaviors.setup(setup)

    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.receive(lambda ctx, message: Behaviors.stopped()))
        await spawn_idle(system, watcher(ref))
        with pytest.raises(ActorStoppedError):
            await system.ask(ref, lambda reply_to: reply_to, watch=True)
        await wait_all_tasks_blocked()
        assert signals == [Terminated(ref, None)]


async def test_stashed_ask_gets_its_reply_later() -> None:
    def stash_until_open(ctx: Ctx, message: Any) -> Behavior[Any]:
        if message == "open":
            ctx.stash.unstash_all()
            return Behaviors.receive(lambda ctx, reply_to: reply_to.tell("late"))
        ctx.stash.add(message)
        return Behaviors.same()

    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.receive(stash_until_open))
        replies: list[Any] = []

        async def ask() -> None:
            replies.append(await system.ask(ref, lambda reply_to: reply_to))

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            assert (replies, message_counts(system).queued) == ([], 1)
            ref.tell("open")
        assert replies == ["late"]


async def test_spy_observer_receives_the_asked_message() -> None:
    events: list[Any] = []
    async with ActorSystem() as system:
        observer = await spawn_idle(system, recorder(events))
        ref = await spawn_idle(system, Behaviors.spy(counter(), observer))
        await system.ask(ref, Get)
        await wait_all_tasks_blocked()
        assert [(type(event), type(event.event)) for event in events] == [(SpyEvent, Get)]


async def test_handler_has_the_context_variables_of_its_actor() -> None:
    def receive(ctx: Ctx, reply_to: Ref) -> None:
        reply_to.tell(variable.get())
        variable.set("set by the handler")

    async with ActorSystem() as system:
        variable.set("of the spawning code")
        ref = await spawn_idle(system, Behaviors.receive(receive))
        variable.set("of the asker")
        assert await system.ask(ref, lambda reply_to: reply_to) == "of the spawning code"
        assert await system.ask(ref, lambda reply_to: reply_to) == "set by the handler"
        assert variable.get() == "of the asker"


class Check:
    """A membership check that is unconfirmed until the test calls `confirm`."""

    def __init__(self) -> None:
        self.unconfirmed: bool = False
        self._confirmed = anyio.Event()

    def is_unconfirmed(self) -> bool:
        return self.unconfirmed

    async def wait_confirmed(self) -> None:
        await self._confirmed.wait()

    def confirm(self) -> None:
        self.unconfirmed = False
        self._confirmed.set()


class Hosted(HostedActor):
    """An actor that runs as an entity or a singleton does."""

    def __init__(self, system: ActorSystem, behavior: Behavior[Any], check: Check, mailbox: Mailbox | None = None) -> None:
        super().__init__(runtime_of(system).spawn_cell(behavior, "entity", mailbox, policy=self), check)


@pytest.mark.parametrize("mailbox", [None, Mailbox(1, overflow="reject")])
async def test_suspended_entity_replies_when_membership_is_confirmed(mailbox: Mailbox | None) -> None:
    """C6. Meanwhile, the ask takes a place in a bounded mailbox."""
    async with ActorSystem() as system:
        check = Check()
        cell = Hosted(system, counter(3), check, mailbox).cell
        await wait_all_tasks_blocked()
        check.unconfirmed = True
        replies: list[Any] = []

        async def ask() -> None:
            replies.append(await system.ask(cell.ref, Get))

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            assert (replies, cell.dispatcher.handled) == ([], 0)
            assert cell.ref.takes_messages() == (mailbox is None)
            check.confirm()
        assert replies == [3]
        assert cell.ref.takes_messages()


@pytest.mark.usefixtures("autojump_clock")
async def test_suspended_task_receives_when_membership_is_confirmed() -> None:
    """C6, L17."""
    received: list[object] = []

    async def run(ctx: Ctx, mailbox: MailboxReceiveChannel[object]) -> None:
        while True:
            with anyio.move_on_after(1):
                received.append(await mailbox.receive())

    async with ActorSystem() as system:
        check = Check()
        cell = Hosted(system, Behaviors.task(run), check).cell
        await wait_all_tasks_blocked()
        check.unconfirmed = True
        for number in range(3):
            cell.ref.tell(number)
        await anyio.sleep(5.5)
        assert received == []
        check.confirm()
        await wait_all_tasks_blocked()
        assert received == [0, 1, 2]


async def test_ask_without_a_reply_counts_as_open_work() -> None:
    reply_refs: list[Ref] = []
    async with ActorSystem() as system:
        behavior: Behavior[Any] = Behaviors.receive(lambda ctx, reply_to: reply_refs.append(reply_to))
        actor = Hosted(system, behavior, Check())
        await wait_all_tasks_blocked()
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(system.ask, actor.cell.ref, lambda reply_to: reply_to)
            await wait_all_tasks_blocked()
            assert actor.work.exists()
            reply_refs[0].tell(None)
        assert not actor.work.exists()


async def test_watchdog_names_the_asked_actor() -> None:
    def block(ctx: Ctx, reply_to: Ref) -> None:
        time.sleep(0.5)
        reply_to.tell(None)

    async def forward(ctx: Ctx, reply_to: Ref) -> None:
        reply_to.tell(await ctx.ask(ref, lambda inner: inner))

    async with ActorSystem(settings=ActorSettings(blocked_after=0.1)) as system, system.events(LoopBlocked) as events:
        ref = await spawn_idle(system, Behaviors.receive(block), name="slow")
        asker = await spawn_idle(system, Behaviors.receive(forward), name="asker")
        await system.ask(asker, lambda reply_to: reply_to)
        event = await anext(events)
        assert isinstance(event, LoopBlocked)
        assert event.path == "/slow"


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_ask_in_a_cancelled_scope_sends_nothing(make: Callable[[], Behavior[Any]]) -> None:
    """L15: unless it is shielded."""
    async with ActorSystem() as system:
        ref = await spawn_idle(system, make())
        with anyio.CancelScope() as scope:
            scope.cancel()
            with anyio.CancelScope(shield=True):
                assert await system.ask(ref, Get) == 0
            await system.ask(ref, Get)
        assert scope.cancelled_caught
        assert message_counts(system).sent == 1


async def test_other_tasks_run_during_an_endless_loop_of_asks(autojump_clock: MockClock) -> None:
    """Also while the virtual clock does not advance."""
    async with ActorSystem() as system:
        ref = await spawn_idle(system, counter())
        with anyio.CancelScope() as scope:
            async with anyio.create_task_group() as nursery:
                nursery.start_soon(_cancel_after_ten_checkpoints, scope)
                while True:
                    await system.ask(ref, Get)
        assert message_counts(system).handled <= 10


async def _cancel_after_ten_checkpoints(scope: anyio.CancelScope) -> None:
    for _ in range(10):
        await anyio.lowlevel.checkpoint()
    scope.cancel()


async def test_handler_sees_the_deadline_of_the_asker(autojump_clock: MockClock) -> None:
    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.receive(lambda ctx, reply_to: reply_to.tell(ctx.deadline)))
        now = anyio.current_time()
        with anyio.move_on_after(2.0):
            assert await system.ask(ref, lambda reply_to: reply_to) == now + 2.0
        assert await system.ask(ref, lambda reply_to: reply_to) == now + 5.0


async def test_second_reply_is_a_dead_letter_that_names_the_actor() -> None:
    def receive(ctx: Ctx, reply_to: Ref) -> None:
        reply_to.tell(1)
        reply_to.tell(2)

    async with ActorSystem() as system, system.events(DeadLetter) as letters:
        ref = await spawn_idle(system, Behaviors.receive(receive), name="twice")
        assert await system.ask(ref, lambda reply_to: reply_to) == 1
        letter = await anext(letters)
        assert isinstance(letter, DeadLetter)
        assert "/twice" in letter.reason


async def test_handled_asks_leave_no_place_taken_in_a_bounded_mailbox() -> None:
    async with ActorSystem() as system:
        ref = await spawn_idle(system, counter(), mailbox=Mailbox(1, overflow="reject"))
        for _ in range(3):
            assert await system.ask(ref, Get) == 0
        ref.tell(1)
        await wait_all_tasks_blocked()
        assert await system.ask(ref, Get) == 1


async def test_awaitable_returned_by_a_handler_runs_in_the_task_of_its_actor() -> None:
    def receive(ctx: Ctx, reply_to: Ref) -> Any:
        async def reply() -> None:
            reply_to.tell(anyio.get_current_task().name)

        return reply()

    async with ActorSystem() as system:
        ref = await spawn_idle(system, Behaviors.receive(receive), name="worker")
        assert await system.ask(ref, lambda reply_to: reply_to) == "/worker"


async def test_suspended_singleton_runs_its_hooks_when_membership_is_confirmed() -> None:
    events: list[str] = []
    check = Check()
    check.unconfirmed = True

    behavior = Behaviors.with_lifecycle(counter(), pre_start=lambda ctx: events.append("pre_start"))
    async with ActorSystem() as system:
        Hosted(system, behavior, check)
        await wait_all_tasks_blocked()
        assert events == []
        check.confirm()
        await wait_all_tasks_blocked()
        assert events == ["pre_start"]


@pytest.mark.parametrize("sends_to_itself", [False, True])
async def test_asked_handler_may_cancel_the_scope_of_the_system(sends_to_itself: bool) -> None:
    def stop(ctx: Ctx, reply_to: Ref | None) -> None:
        if reply_to is not None:
            scope.cancel()
            if sends_to_itself:
                ctx.self.tell(None)
            reply_to.tell(None)

    with anyio.CancelScope() as scope:
        async with ActorSystem() as system:
            ref = await spawn_idle(system, Behaviors.receive(stop))
            await system.ask(ref, lambda reply_to: reply_to)
    assert scope.cancelled_caught
