"""Timers of actors: due times, names and the end of their actor (L4, L13)."""

import gc
import math
import weakref
from itertools import pairwise
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Behavior, Behaviors, Mailbox, OneForOneStrategy
from casty_trio.errors import SettingsError
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, counter
from tests.actors.supervised_actors import Boom, Log, checked_system, scripted_actor, supervised
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


class TimedLog(list[Any]):
    """A log that adds the time to each entry."""

    def append(self, entry: Any) -> None:
        super().append((anyio.current_time(), entry))


@pytest.mark.parametrize("waits", [False, True])
async def test_timers_send_messages_when_they_are_due(waits: bool, autojump_clock: MockClock) -> None:
    """L13: a `once` timer is inactive after its message."""
    log = TimedLog()
    async with checked_system() as system:
        ref: Any = system.spawn(scripted_actor(log, waits=waits))
        ref.tell(lambda ctx: ctx.timers.once("once", 2.5, "once"))
        ref.tell(lambda ctx: ctx.timers.periodic("tick", 1.0, "tick"))
        await anyio.sleep(2.6)
        assert log == [(1, "tick"), (2, "tick"), (2.5, "once")]
        timers = ref.cell.extras.timers
        assert (timers.is_active("once"), timers.is_active("tick")) == (False, True)
        counts = message_counts(system)
        assert (counts.sent, counts.handled, counts.queued) == (5, 5, 0)


async def test_ended_timers_release_their_messages_and_actors(autojump_clock: MockClock) -> None:
    """L13: although their entries stay in the heap of deadlines until they are due."""

    class Message:
        pass

    references: list[weakref.ref[Any]] = []

    def setup(ctx: Ctx) -> Behavior[Any]:
        message = Message()
        ctx.timers.once("once", 1e6, message)
        ctx.timers.periodic("tick", 1e6, message)
        ctx.timers.once("cancelled", 1e6, message)
        ctx.timers.cancel("cancelled")
        references.extend([weakref.ref(message), weakref.ref(ctx.self)])
        return Behaviors.stopped()

    async with checked_system() as system:
        await system.wait_stopped(system.spawn(Behaviors.setup(setup)))
        await wait_all_tasks_blocked()
        gc.collect()
        assert [each() for each in references] == [None, None]


async def test_timer_replaces_the_one_with_the_same_name(autojump_clock: MockClock) -> None:
    """L13: `cancel` returns whether there was a timer."""
    log = TimedLog()
    results: list[bool] = []
    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log))
        ref.tell(lambda ctx: ctx.timers.once("t", 1, "old"))
        ref.tell(lambda ctx: ctx.timers.periodic("t", 2, "newer"))
        ref.tell(lambda ctx: ctx.timers.once("t", 3, "newest"))
        await anyio.sleep(10)
        assert log == [(3, "newest")]
        ref.tell(lambda ctx: ctx.timers.once("t", 1, "x"))
        ref.tell(lambda ctx: results.extend([ctx.timers.cancel("t"), ctx.timers.cancel("t"), ctx.timers.is_active("t")]))
        await anyio.sleep(10)
        assert (results, len(log)) == ([True, False, False], 1)


async def test_timers_of_different_actors_can_have_the_same_name(autojump_clock: MockClock) -> None:
    """L13."""
    logs: list[Log] = [[], []]
    async with checked_system() as system:
        refs = [system.spawn(scripted_actor(log)) for log in logs]
        for ref in refs:
            ref.tell(lambda ctx: ctx.timers.once("same", 1, ctx.self.path))
        await wait_all_tasks_blocked()
        refs[0].tell(lambda ctx: ctx.timers.cancel("same") and None)
        await anyio.sleep(2)
    assert logs == [[], [refs[1].path]]


@pytest.mark.parametrize("periodic", [False, True])
async def test_queued_message_of_a_cancelled_timer_is_dropped(periodic: bool, autojump_clock: MockClock) -> None:
    """L13: also if the timer was replaced."""
    log: Log = []

    async def cancel_late(ctx: Ctx) -> None:
        if periodic:
            ctx.timers.periodic("cancelled", 1, "cancelled")
            ctx.timers.periodic("replaced", 1, "replaced")
        else:
            ctx.timers.once("cancelled", 1, "cancelled")
            ctx.timers.once("replaced", 1, "replaced")
        await anyio.sleep(1.5)
        ctx.timers.cancel("cancelled")
        ctx.timers.once("replaced", 1, "new")

    async with checked_system() as system:
        system.spawn(scripted_actor(log)).tell(cancel_late)
        await anyio.sleep(10)
        assert log == ["new"]


async def test_periodic_timer_queues_one_message_at_most(autojump_clock: MockClock) -> None:
    """L13: missed ticks are not sent later, and the others keep their times."""
    log = TimedLog()

    async def busy(ctx: Ctx) -> None:
        await anyio.sleep(4.5)

    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log))
        ref.tell(lambda ctx: ctx.timers.periodic("tick", 1, "tick"))
        ref.tell(busy)
        await anyio.sleep(6.5)
        assert log == [(4.5, "tick"), (5, "tick"), (6, "tick")]


async def test_periodic_timer_skips_ticks_missed_by_a_stalled_process(mock_clock: MockClock) -> None:
    """L13: one tick comes immediately, and the next one at its usual time."""
    log = TimedLog()
    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log))
        ref.tell(lambda ctx: ctx.timers.periodic("tick", 1, "tick"))
        for seconds in (0, 1, 100.5, 0.5, 1):
            mock_clock.jump(seconds)
            await wait_all_tasks_blocked()
        assert log == [(1, "tick"), (101.5, "tick"), (102, "tick"), (103, "tick")]


@pytest.mark.parametrize("mailbox", [Mailbox(1, "drop_new"), Mailbox(1, "drop_oldest"), Mailbox(1, "reject")])
async def test_timer_messages_ignore_the_mailbox_capacity(mailbox: Mailbox, autojump_clock: MockClock) -> None:
    """L7, L13: and do not reduce the room for other messages."""
    log: Log = []

    async def busy(ctx: Ctx) -> None:
        ctx.timers.once("first", 0, "first")
        ctx.timers.once("second", 1, "second")
        await anyio.sleep(2)

    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log), mailbox=mailbox)
        ref.tell(busy)
        await anyio.sleep(0.5)
        ref.tell("message")
        await anyio.sleep(10)
        assert sorted(log) == ["first", "message", "second"]
        assert message_counts(system).dead == 0


@pytest.mark.parametrize("ending", ["restart", "failure", "Behaviors.stopped", "system.stop", "end of the block"])
async def test_timers_end_when_their_actor_stops_or_restarts(ending: str, autojump_clock: MockClock) -> None:
    """L13: their queued messages are dropped and do not become dead letters."""
    log: Log = []

    async def start(ctx: Ctx) -> Any:
        ctx.timers.periodic("periodic", 1, "old")
        ctx.timers.once("once", 1, "old")
        ctx.timers.once("far", 4, "old")
        await anyio.sleep(2)  # messages of two timers are queued now
        if ending in ("restart", "failure"):
            raise Boom
        return Behaviors.stopped() if ending == "Behaviors.stopped" else None

    async with checked_system() as system:
        ref = system.spawn(supervised(log, OneForOneStrategy(max_restarts=1 if ending == "restart" else 0)))
        ref.tell(start)
        await anyio.sleep(1.5)
        if ending == "system.stop":
            await system.stop(ref)
        if ending != "end of the block":
            await anyio.sleep(10)
            assert (system.actor_at(ref.path) is not None) == (ending == "restart")
    handled = 2 if ending == "end of the block" else 0  # L22: the messages that were queued before
    assert log == ["old"] * handled
    assert (message_counts(system).sent, message_counts(system).dead) == (1 + handled, 0)


async def test_timer_message_dropped_by_a_stop_is_not_counted(autojump_clock: MockClock) -> None:
    """L4."""

    async def busy(ctx: Ctx) -> None:
        ctx.timers.once("t", 1, "never")
        await anyio.sleep(2)

    for mailbox in (None, Mailbox(3)):
        async with checked_system() as system:
            ref = system.spawn(scripted_actor([]), mailbox=mailbox)
            ref.tell(busy)
            await anyio.sleep(1.5)
            await system.stop(ref)
            counts = message_counts(system)
            assert (counts.sent, counts.handled, counts.dead, system.report().dead_letters) == (1, 1, 0, 0)


async def test_timers_started_after_the_end_of_an_actor_do_nothing(autojump_clock: MockClock) -> None:
    """L3, L13: in `post_stop`, or through a context that other code has kept."""
    contexts: list[Ctx] = []

    def post_stop(ctx: Ctx) -> None:
        contexts.append(ctx)
        ctx.timers.once("late", 1, "late")
        ctx.timers.periodic("later", 1, "later")

    async with checked_system() as system:
        await system.stop(system.spawn(Behaviors.with_lifecycle(counter(), post_stop=post_stop)))
        contexts[0].timers.once("very late", 1, "late")
        contexts[0].timers.periodic("very late too", 1, "late")
        await anyio.sleep(5)
        assert message_counts(system).sent == 0


@pytest.mark.parametrize("value", [-1.0, math.nan])
async def test_timers_refuse_invalid_times(value: float) -> None:
    """L13: 0 and negative times are invalid only for periodic timers."""
    async with checked_system() as system:
        for call in (
            lambda ctx: ctx.timers.once("t", math.nan, "x"),
            lambda ctx: ctx.timers.periodic("t", value, "x"),
            lambda ctx: ctx.timers.periodic("t", 0, "x"),
        ):

            def receive(ctx: Ctx, message: Any, call: Any = call) -> Behavior[Any]:
                with pytest.raises(SettingsError):
                    call(ctx)
                return Behaviors.stopped()

            ref = system.spawn(Behaviors.receive(receive))
            ref.tell("go")
            await system.wait_stopped(ref)


async def test_replaced_timers_are_removed_from_the_heap(autojump_clock: MockClock) -> None:
    """L3, L13."""
    async with checked_system() as system:
        ref = system.spawn(scripted_actor([]))
        for _ in range(10_000):
            ref.tell(lambda ctx: ctx.timers.once("t", 1_000, "x"))
        await wait_all_tasks_blocked()
        assert len(runtime_of(system).deadlines._heap) < 200


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("tells_itself", [False, True])
async def test_slow_handlers_hardly_delay_the_timers_of_other_actors(
    is_async: bool, tells_itself: bool, autojump_clock: MockClock
) -> None:
    """An actor lets others run more often if its messages take long, also if it always has only one in its mailbox."""
    ticks: list[float] = []

    def receive(ctx: Ctx, message: Any) -> None:
        autojump_clock.jump(0.01 if tells_itself else 0.004)  # blocks the event loop
        if tells_itself and message:
            ctx.self.tell(message - 1)

    async def receive_async(ctx: Ctx, message: Any) -> None:
        receive(ctx, message)

    def setup(ctx: Ctx) -> Behavior[Any]:
        ctx.timers.periodic("tick", 0.05, "tick")
        return Behaviors.receive(lambda ctx, message: ticks.append(anyio.current_time()))

    async with ActorSystem() as system:
        system.spawn(Behaviors.setup(setup))
        slow = system.spawn(Behaviors.receive(receive_async if is_async else receive))
        for number in [200] if tells_itself else range(500):
            slow.tell(number)
        await anyio.sleep(2)
    assert max(late - early for early, late in pairwise(ticks[2:])) < 0.07  # the length of the first batch is fixed
