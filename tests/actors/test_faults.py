"""Tests that exclude typical faults of actor libraries."""

from contextlib import suppress
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, Behavior, Behaviors, Directive, Mailbox, OneForOneStrategy, Terminated
from casty_trio.errors import ActorFailedError, ActorStoppedError, AskTimeoutError, MailboxFullError, NameInUseError
from casty_trio.events import (
    ActorFailed,
    ActorRestarted,
    ActorStarted,
    DeadLetter,
    Event,
    MailboxHighWater,
    UnhandledMessage,
)
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Gated, Get, Ref, counter, hung, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor, supervised, with_hooks
from tests.helpers.internals import event_subscribers_of, runtime_of

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("where", ["setup", "pre_start"])
async def test_actor_whose_setup_fails_stops_and_frees_its_name(where: str) -> None:
    """L8, L6: the actor does not stay between running and stopped, where it would accept messages and publish no event."""

    def fails(ctx: Ctx) -> Any:
        raise Boom

    log: Log = []
    behavior = Behaviors.setup(fails) if where == "setup" else Behaviors.with_lifecycle(counter(), pre_start=fails)
    async with checked_system() as system:
        events = collect_events(system, ActorFailed, ActorStopped)
        letters = collect_events(system, DeadLetter)
        ref = system.spawn(behavior, "broken")
        system.spawn(scripted_actor(log)).tell(lambda ctx: ctx.watch(ref))
        ref.tell("message")
        await wait_all_tasks_blocked()
        assert [type(event) for event in events] == [ActorFailed, ActorStopped]
        assert len(log) == 1
        assert [letter.message for letter in letters] == ["message"]
        with pytest.raises(ActorStoppedError):
            await system.ask(ref, Get)
        system.spawn(counter(), "broken")


async def test_strategy_restarts_an_actor_whose_setup_fails() -> None:
    """L8: strategies also apply to failures in the setup."""
    starts: Log = []

    def setup(ctx: Ctx) -> None:
        starts.append(1)
        if len(starts) < 3:
            raise Boom

    async with checked_system() as system:
        ref = system.spawn(supervised([], None, setup))
        await wait_all_tasks_blocked()
        assert len(starts) == 3
        assert system.actor_at(ref.path) == ref


async def test_actor_can_watch_any_other_actor() -> None:
    """L6: a watch of an actor that is neither a child nor a sibling does not report its end early."""
    log: Log = []
    async with checked_system() as system:
        top = Behaviors.setup(lambda ctx: recorder([ctx.spawn(counter(), "cousin")]))
        root, nested = system.spawn(counter()), system.spawn(top, "top")
        await wait_all_tasks_blocked()
        cousin = system.actor_at("/top/cousin")
        assert cousin is not None
        deep = Behaviors.setup(lambda ctx: recorder([ctx.spawn(scripted_actor(log), "watcher")]))
        system.spawn(deep, "other")
        await wait_all_tasks_blocked()
        watcher = system.actor_at("/other/watcher")
        assert watcher is not None
        for target in (root, nested, cousin):
            watcher.tell(lambda ctx, target=target: ctx.watch(target))
        await wait_all_tasks_blocked()
        assert log == []
        await system.stop(cousin)
        await wait_all_tasks_blocked()
        assert log == [Terminated(cousin)]


@pytest.mark.parametrize("lifecycle_outside", [False, True])
async def test_hooks_run_for_any_order_of_lifecycle_and_supervision(lifecycle_outside: bool) -> None:
    """L8, L10: `post_restart` and `pre_restart` run, whatever their order."""
    log: Log = []
    strategy = OneForOneStrategy()
    if lifecycle_outside:
        behavior = with_hooks(Behaviors.supervise(counter(), strategy), log)
    else:
        behavior = Behaviors.supervise(with_hooks(counter(), log), strategy)
    async with checked_system() as system:
        ref = system.spawn(behavior)
        for message in (1, Fail(Boom()), 1, Fail(Boom())):
            ref.tell(message)
        total: int = await system.ask(ref, Get)
        assert total == 0
    assert log == ["pre_start", *["pre_restart", "post_restart"] * 2, "post_stop"]


@pytest.mark.parametrize("end", ["stop", "failure"])
async def test_name_of_a_stopped_actor_can_be_used_again(end: str) -> None:
    """L9: the name does not stay in use."""
    async with checked_system() as system:
        for _ in range(3):
            ref = system.spawn(counter(), "worker")
            if end == "failure":
                ref.tell(Fail(Boom()))
                await system.wait_stopped(ref)
            else:
                await system.stop(ref)
        assert system.actor_at("/worker") is None


async def test_second_child_with_the_same_name_is_refused() -> None:
    """L9, L10: the second child must not replace the first one, which would then outlive its parent."""
    log: Log = []

    def spawn_twice(ctx: Ctx) -> None:
        first = ctx.spawn(with_hooks(recorder(log), log, "first "), "child")
        with pytest.raises(NameInUseError):
            ctx.spawn(with_hooks(recorder(log), log, "second "), "child")
        first.tell("alive")

    async with checked_system() as system:
        ref = system.spawn(with_hooks(scripted_actor(log, spawn_twice), log))
        await wait_all_tasks_blocked()
        assert log == ["pre_start", "first pre_start", "alive"]
        await system.stop(ref)
        assert log[3:] == ["first post_stop", "post_stop"]


async def test_post_stop_runs_after_the_current_handler() -> None:
    """L10, L7: `post_stop` does not run while the handler waits, and the handler is not cancelled."""
    log: Log = []
    gated = Gated()

    async def post_stop(ctx: Ctx) -> None:
        log.append(("post_stop", list(gated.handled)))

    def setup(ctx: Ctx) -> Behavior[Any]:
        child = ctx.spawn(Behaviors.with_lifecycle(gated.behavior, post_stop=post_stop), "child")
        child.tell("first")
        return Behaviors.receive(lambda ctx, message: ctx.stop(child))

    async with checked_system() as system:
        parent = system.spawn(Behaviors.setup(setup), "parent")
        await gated.started.wait()
        parent.tell("stop it")
        await wait_all_tasks_blocked()
        assert log == []
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert log == [("post_stop", ["first"])]


async def test_queued_messages_of_a_stopped_actor_are_dead_letters() -> None:
    """L4, L5: the messages become dead letters, and their asks do not wait for the time-out."""
    async with checked_system() as system:
        letters = collect_events(system, DeadLetter)
        gated = Gated()
        ref = system.spawn(gated.behavior)
        ref.tell("first")
        await gated.started.wait()
        for number in range(3):
            ref.tell(number)
        async with anyio.create_task_group() as nursery:

            async def ask() -> None:
                with pytest.raises(ActorStoppedError):
                    await system.ask(ref, Get)

            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            nursery.start_soon(system.stop, ref)
            await wait_all_tasks_blocked()
            gated.gate.set()
        await wait_all_tasks_blocked()
        assert [letter.message for letter in letters][:3] == [0, 1, 2]
        assert all(letter.recipient == ref and letter.reason for letter in letters)
        assert len(letters) == 4


async def test_full_mailbox_that_rejects_raises_an_error() -> None:
    """L5, L4: the sender gets an error."""
    async with checked_system() as system:
        letters = collect_events(system, DeadLetter)
        gated = Gated()
        ref = system.spawn(gated.behavior, mailbox=Mailbox(1, overflow="reject"))
        ref.tell("first")
        await gated.started.wait()
        ref.tell("waits")
        with pytest.raises(MailboxFullError):
            ref.tell("rejected")
        with pytest.raises(MailboxFullError):
            await system.ask(ref, lambda reply_to: "asked")
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["first", "waits"]
        assert [letter.message for letter in letters] == ["rejected", "asked"]


async def test_stopped_subscribers_get_no_events() -> None:
    """L4, L14: events for a stopped actor cause no dead letters."""
    async with checked_system() as system:
        refs = [system.spawn(recorder([])) for _ in range(10)]
        for ref in refs:
            system.event_stream.subscribe(ref, Event)
        for ref in refs:
            await system.stop(ref)
        before = system.report().dead_letters  # events that were queued when they stopped
        system.event_stream.subscribe(refs[0], Event)  # subscribes after the stop
        for _ in range(5):
            await system.stop(system.spawn(counter()))
        await wait_all_tasks_blocked()
        assert system.report().dead_letters == before
        assert not event_subscribers_of(system)


async def test_documented_events_of_actors_are_published() -> None:
    """L14: the documented events are published. See also `test_events_and_settings.py`."""
    async with checked_system() as system:
        events = collect_events(system, Event)
        ref = system.spawn(supervised([], OneForOneStrategy(max_restarts=1)))
        await wait_all_tasks_blocked()
        ref.tell(Behaviors.unhandled())
        for _ in range(runtime_of(system).settings.high_water + 2_000):
            ref.tell("much")
        ref.tell(Boom())
        ref.tell(Boom())
        ref.tell("left")
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert {type(event) for event in events} >= {
            *(ActorStarted, ActorStopped, ActorFailed, ActorRestarted),
            *(DeadLetter, UnhandledMessage, MailboxHighWater),
        }


async def test_hooks_run_on_every_restart_also_those_of_children() -> None:
    """L10, L8: a restart keeps the hooks of the actor, and runs `post_stop` of its children."""
    log: Log = []

    def setup(ctx: Ctx) -> None:
        ctx.spawn(with_hooks(recorder([]), log, "child "))

    async with checked_system() as system:
        ref = system.spawn(with_hooks(supervised([], None, setup), log))
        for _ in range(2):
            await wait_all_tasks_blocked()
            ref.tell(Boom())
        await wait_all_tasks_blocked()
        await system.stop(ref)
    restart = ["pre_restart", "child post_stop", "post_restart", "child pre_start"]
    assert log == ["pre_start", "child pre_start", *restart, *restart, "child post_stop", "post_stop"]


async def test_escalated_failure_restarts_the_parent() -> None:
    """L11: the actor does not just stop: its parent gets the failure."""
    failure = Boom()
    log: Log = []

    def setup(ctx: Ctx) -> None:
        strategy = OneForOneStrategy(decider=lambda error: Directive.escalate)
        child = ctx.spawn(supervised([], strategy), "child")
        if not log:
            child.tell(failure)
        log.append("setup")

    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        parent = system.spawn(supervised([], None, setup))
        await wait_all_tasks_blocked()
        assert restarts == [ActorRestarted(parent, failure)]
    assert log == ["setup"] * 2


async def test_stop_cancels_the_pipes_of_an_actor() -> None:
    """L13: a pipe does not outlive its actor, so its result is no dead letter."""
    gate = anyio.Event()

    async def slow() -> str:
        await gate.wait()
        return "too late"

    async with checked_system() as system:
        ref = system.spawn(scripted_actor([]))
        ref.tell(lambda ctx: ctx.pipe_to_self(slow()))
        await wait_all_tasks_blocked()
        await system.stop(ref)
        gate.set()
        await wait_all_tasks_blocked()
        assert system.report().dead_letters == 0


async def test_actors_can_use_the_same_timer_key(autojump_clock: MockClock) -> None:
    """L13: each actor has its own keys, and the timers of a stopped actor end."""
    logs: list[Log] = [[], []]
    refs: list[Ref] = []
    async with checked_system() as system:
        for log in logs:
            refs.append(system.spawn(scripted_actor(log)))
            refs[-1].tell(lambda ctx: ctx.timers.periodic("heartbeat", 1, "tick"))
        await anyio.sleep(2.5)
        await system.stop(refs[0])
        await anyio.sleep(1)
        assert logs == [["tick"] * 2, ["tick"] * 3]
        assert system.report().dead_letters == 0


async def test_timed_out_asks_leave_no_watches_or_deadlines(autojump_clock: MockClock) -> None:
    """L5: an ask leaves no entry behind."""
    async with checked_system() as system:
        busy: Any = system.spawn(hung())
        busy.tell("hang")
        for _ in range(500):
            with pytest.raises(AskTimeoutError):
                await system.ask(busy, Get, timeout=0.01, watch=True)
        assert not busy.cell.extras.watches.watchers
        assert len(runtime_of(system).asks._heap) < 200
        assert system.report().open_asks == 0


@pytest.mark.parametrize("waits", ["actor", "asker"])
async def test_message_sent_near_the_recursion_limit_wakes_its_recipient(waits: str) -> None:
    """L4, L5: a `RecursionError` in ``tell`` must not leave the recipient asleep, or the system would never end."""
    depths: Log = []

    def recurse(ref: Ref, depth: int = 1) -> None:
        try:
            recurse(ref, depth + 1)
        except RecursionError:
            ref.tell(depth)
            raise

    async def receive(ctx: Ctx, message: Any) -> None:
        await anyio.lowlevel.checkpoint()  # so that the asker waits
        recurse(message.reply_to if waits == "asker" else recipient)

    async with checked_system() as system:
        recipient = system.spawn(recorder(depths))
        ref = system.spawn(Behaviors.receive(receive))
        await wait_all_tasks_blocked()
        with suppress(ActorFailedError):
            reply: int = await system.ask(ref, Get)
            depths.append(reply)
        await wait_all_tasks_blocked()
        assert depths


async def test_ask_near_the_recursion_limit_does_not_disable_later_timeouts() -> None:
    """L5: the `RecursionError` may come while the ask sets the timer that serves all asks."""

    async def recurse() -> None:
        try:
            await recurse()
        except RecursionError:
            await system.ask(silent, Get, timeout=0.01)

    async with checked_system() as system:
        silent = system.spawn(recorder([]))
        await wait_all_tasks_blocked()
        silent.tell("wake up")  # otherwise the ask would raise earlier, when it wakes the actor
        with anyio.fail_after(5), pytest.raises(AskTimeoutError):
            await recurse()
        await system.stop(silent, grace=0)
