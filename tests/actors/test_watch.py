"""Watches: one `Terminated` for each (L6), after all messages of the actor that ended (L7)."""

from contextlib import suppress
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Behavior, Behaviors, Directive, Mailbox, OneForOneStrategy, Terminated
from casty_trio._actors.refs import LastingRef
from casty_trio._base.refs.address import ActorAddress
from casty_trio.errors import ActorFailedError, DeathPactError, MailboxFullError, UsageError
from casty_trio.events import ActorFailed, UnhandledMessage
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Gated, Get, Ref, assert_no_message_lost, counter, hung, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor, supervised
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio


def forward_to(ref: Ref) -> Behavior[Any]:
    """Forwards every message."""
    return Behaviors.receive(lambda ctx, message: ref.tell(message))


def watch(*refs: Any) -> Any:
    """A message that makes a `scripted_actor` watch the refs."""
    return lambda ctx: [ctx.watch(ref) for ref in refs] and None


def unwatch(*refs: Any) -> Any:
    """A message that makes a `scripted_actor` unwatch the refs."""
    return lambda ctx: [ctx.unwatch(ref) for ref in refs] and None


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("times", [1, 3])
async def test_watcher_gets_one_terminated_per_actor(waits: bool, times: int) -> None:
    """L6: however often it watches, also for actors that are not its children, and with their failure."""
    log: Log = []
    async with checked_system() as system:
        targets = [system.spawn(counter()) for _ in range(3)]
        nested = system.spawn(Behaviors.setup(lambda ctx: recorder([ctx.spawn(counter(), "child")])), "top")
        await wait_all_tasks_blocked()
        child = system.actor_at("/top/child")
        assert child is not None
        ref = system.spawn(scripted_actor(log, waits=waits))
        for _ in range(times):
            ref.tell(watch(*targets, child))
        await wait_all_tasks_blocked()
        assert log == []
        failure = Boom()
        targets[0].tell(Fail(failure))
        await system.wait_stopped(targets[0])
        await system.stop(targets[1])
        await system.stop(nested)
        await wait_all_tasks_blocked()
        assert log == [Terminated(targets[0], failure), Terminated(targets[1]), Terminated(child)]


@pytest.mark.parametrize("failed", [False, True])
async def test_watch_of_a_stopped_actor_ends_immediately(failed: bool) -> None:
    """L6: with the text of its failure."""
    log: Log = []
    async with checked_system() as system:
        target = system.spawn(counter(), "target")
        if failed:
            target.tell(Fail(Boom("why")))
            await system.wait_stopped(target)
        else:
            await system.stop(target)
        system.spawn(counter(), "target")  # another actor with the same name
        ref = system.spawn(scripted_actor(log))
        ref.tell(watch(target))
        await wait_all_tasks_blocked()
        (signal,) = log
        assert signal.ref == target
        assert isinstance(signal.failure, ActorFailedError) == failed
        assert not failed or "/target failed: Boom" in str(signal.failure)


async def test_terminated_comes_after_all_messages_of_the_actor() -> None:
    """L7."""
    for mailbox in (None, Mailbox(1_000)):
        log: Log = []
        async with checked_system() as system:
            watcher = system.spawn(scripted_actor(log), mailbox=mailbox)
            target = system.spawn(forward_to(watcher))
            watcher.tell(watch(target))
            for number in range(200):
                target.tell(number)
            target.tell("last")
            await wait_all_tasks_blocked()
            target.tell("very last")
            await system.stop(target)
            await wait_all_tasks_blocked()
            messages = [entry for entry in log if not isinstance(entry, Terminated)]
            assert log == [*messages, Terminated(target)]
            assert messages[:201] == [*range(200), "last"]


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
async def test_full_mailbox_does_not_drop_terminated(overflow: Any) -> None:
    """L6, L7: the signals come in the order in which the actors stopped."""
    log: Log = []
    async with checked_system() as system:
        gated = Gated()
        targets = [system.spawn(counter()) for _ in range(5)]

        async def receive(ctx: Ctx, message: Any) -> None:
            if message == "start":
                for target in targets:
                    ctx.watch(target)
                gated.started.set()
                await gated.gate.wait()

        behavior: Behavior[Any] = Behaviors.receive(
            receive,
            lambda ctx, signal: log.append(signal.ref),
        )
        watcher = system.spawn(behavior, mailbox=Mailbox(1, overflow=overflow))
        watcher.tell("start")
        await gated.started.wait()
        for target in targets:
            with suppress(*[MailboxFullError] if overflow == "reject" else []):
                watcher.tell("fills")
            await system.stop(target)
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert log == targets
        assert_no_message_lost(system)


async def test_terminated_comes_after_unstashed_messages() -> None:
    """L7: also if the mailbox then drops its oldest messages."""
    log: Log = []
    async with checked_system() as system:
        target = system.spawn(Behaviors.receive(lambda ctx, message: watcher.tell(message)))
        watcher: Any = None
        gate, waiting = anyio.Event(), anyio.Event()

        async def wait_at_gate(ctx: Ctx) -> None:
            ctx.stash.unstash_all()
            waiting.set()
            await gate.wait()

        watcher = system.spawn(scripted_actor(log), mailbox=Mailbox(2, overflow="drop_oldest"))
        watcher.tell(watch(target))
        watcher.tell(lambda ctx: [ctx.stash.add("from target") for _ in range(3)] and None)
        await wait_all_tasks_blocked()
        watcher.tell(wait_at_gate)
        await waiting.wait()
        await system.stop(target)
        for number in range(2):
            watcher.tell(number)
        gate.set()
        await wait_all_tasks_blocked()
        assert log == ["from target", Terminated(target), 0, 1]


@pytest.mark.parametrize("when", ["before", "same time", "queued"])
async def test_no_terminated_after_unwatch(when: str) -> None:
    """L6: also if the signal is already queued."""
    log: Log = []
    async with checked_system() as system:
        target = system.spawn(counter())
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        match when:
            case "before":
                watcher.tell(unwatch(target))
                await wait_all_tasks_blocked()
                await system.stop(target)
            case "same time":
                watcher.tell(unwatch(target))
                await system.stop(target)
            case _:
                gate, waiting = anyio.Event(), anyio.Event()

                async def unwatch_at_gate(ctx: Ctx) -> None:
                    waiting.set()
                    await gate.wait()
                    ctx.unwatch(target)

                watcher.tell(unwatch_at_gate)
                await waiting.wait()
                await system.stop(target)
                gate.set()
        await wait_all_tasks_blocked()
        assert log == []


class CountingRef(LastingRef[Any]):
    """A ref like that of an entity. It counts how often its address is read, as in each comparison with another ref."""

    def __init__(self, actor: Any) -> None:
        self.actor = actor
        self.first_path = actor.path  # the address and the hash of a ref never change
        self.reads = 0

    @property
    def address(self) -> ActorAddress:
        self.reads += 1
        return ActorAddress("demo", self.first_path)

    def instance(self) -> Any:
        return self.actor

    def _tell_now(self, message: Any) -> None:
        self.actor.tell(message)

    async def send(self, message: Any) -> None:
        await self.actor.send(message)


async def test_unwatch_compares_its_ref_with_no_other_watched_ref() -> None:
    async with checked_system() as system:
        refs = [CountingRef(system.spawn(counter())) for _ in range(100)]
        watcher: Any = system.spawn(scripted_actor([]))
        watcher.tell(watch(*refs))
        watcher.tell(unwatch(*refs))
        await wait_all_tasks_blocked()
        assert not watcher.cell.extras.watches.watching
        assert max(ref.reads for ref in refs) < 10


async def test_unwatch_ends_the_watches_of_all_actors_behind_a_ref() -> None:
    """L6: the first actor has ended, and its signal is already queued."""
    log: Log = []
    async with checked_system() as system:
        ref = CountingRef(system.spawn(counter()))
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(ref))
        gate, waiting = anyio.Event(), anyio.Event()

        async def watch_next_at_gate(ctx: Ctx) -> None:
            waiting.set()
            await gate.wait()
            ctx.watch(ref)
            ctx.unwatch(ref)

        watcher.tell(watch_next_at_gate)
        await waiting.wait()
        await system.stop(ref.actor)
        ref.actor = system.spawn(counter())
        gate.set()
        await wait_all_tasks_blocked()
        await system.stop(ref.actor)
        await wait_all_tasks_blocked()
        assert log == []


async def test_watch_renewed_before_terminated_arrives_gets_only_one() -> None:
    """L6."""
    log: Log = []
    async with checked_system() as system:
        target = system.spawn(counter())
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(target))
        gate, waiting = anyio.Event(), anyio.Event()

        async def renew_watch_at_gate(ctx: Ctx) -> None:
            waiting.set()
            await gate.wait()
            for _ in range(3):
                ctx.unwatch(target)
                ctx.watch(target)

        watcher.tell(renew_watch_at_gate)
        await waiting.wait()
        await system.stop(target)
        gate.set()
        await wait_all_tasks_blocked()
        assert log == [Terminated(target)]
        watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        assert log == [Terminated(target)] * 2  # each watch ends with one signal


async def test_restart_does_not_end_a_watch() -> None:
    """L6."""
    log: Log = []
    async with checked_system() as system:
        target = system.spawn(supervised([]))
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        for _ in range(3):
            target.tell(Boom())
            await wait_all_tasks_blocked()
            assert log == []
        target.tell(failure := Boom("too many"))
        await wait_all_tasks_blocked()
        assert log == [Terminated(target, failure)]


async def test_watch_of_an_adapter_ends_when_its_actor_restarts() -> None:
    """L6, L40: and immediately if the actor has restarted before. It makes new adapters when it starts."""
    log: Log = []
    adapters: list[Any] = []
    async with checked_system() as system:
        target = system.spawn(supervised([], None, lambda ctx: adapters.append(ctx.adapter(str))))
        watcher = system.spawn(scripted_actor(log))
        await wait_all_tasks_blocked()
        watcher.tell(watch(adapters[0]))
        failure = Boom()
        target.tell(failure)
        await wait_all_tasks_blocked()
        assert log == [Terminated(adapters[0], failure)]
        watcher.tell(watch(*adapters))
        await wait_all_tasks_blocked()
        assert log[1:] == [Terminated(adapters[0])]
        await system.stop(target)
        await wait_all_tasks_blocked()
        assert log[2:] == [Terminated(adapters[1])]


async def test_restarted_watcher_keeps_watches_except_those_of_its_children() -> None:
    """L6, L10: the restart stops the children, and the new incarnation gets no signal for them."""
    log: Log = []

    def setup(ctx: Ctx) -> None:
        for _ in range(3):
            ctx.watch(ctx.spawn(counter()))

    async with checked_system() as system:
        other_actor = system.spawn(counter())
        watcher = system.spawn(supervised(log, None, setup))
        watcher.tell(watch(other_actor))
        watcher.tell(Boom())
        await wait_all_tasks_blocked()
        assert log == []
        await system.stop(other_actor)
        await wait_all_tasks_blocked()
        assert log == [Terminated(other_actor)]


async def test_restart_drops_queued_terminated_signals_of_children() -> None:
    """L6, L10."""
    log: Log = []

    async def stop_child_and_fail(ctx: Ctx) -> None:
        child = ctx.spawn(counter())
        ctx.watch(child)
        ctx.stop(child)
        await ctx.system.wait_stopped(child)
        raise Boom

    async with checked_system() as system:
        watcher = system.spawn(supervised(log))
        watcher.tell(stop_child_and_fail)
        await wait_all_tasks_blocked()
        assert log == []


async def test_stopped_watcher_gets_no_terminated(autojump_clock: MockClock) -> None:
    """L4, L6: whether it stops before, during or after the stop of the watched actor; nothing becomes a dead letter."""
    log: Log = []
    async with checked_system() as system:
        for watcher_first in (False, True):
            target = system.spawn(counter())
            watcher = system.spawn(scripted_actor(log))
            watcher.tell(watch(target))
            await wait_all_tasks_blocked()
            async with anyio.create_task_group() as nursery:
                for ref in [watcher, target] if watcher_first else [target, watcher]:
                    nursery.start_soon(system.stop, ref)
        busy, target = system.spawn(hung()), system.spawn(counter())
        busy.tell("hang")
        await wait_all_tasks_blocked()
        await system.stop(target)
        await system.stop(busy, grace=1)
        assert message_counts(system).dead == 0
    assert len(log) <= 1


async def test_terminated_comes_after_handler_and_post_stop(autojump_clock: MockClock) -> None:
    """L6, L7."""
    log: Log = []

    async def post_stop(ctx: Ctx) -> None:
        await anyio.sleep(0.5)
        log.append("post_stop")

    async def receive(ctx: Ctx, message: Any) -> None:
        await anyio.sleep(2)
        log.append("handled")

    async with checked_system() as system:
        target = system.spawn(Behaviors.with_lifecycle(Behaviors.receive(receive), post_stop=post_stop))
        target.tell("go")
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        await system.stop(target)
        await wait_all_tasks_blocked()
        assert anyio.current_time() == 2.5
        assert log == ["handled", "post_stop", Terminated(target)]


async def test_stopped_watchers_are_removed() -> None:
    """L6: the other 500 watchers get one signal each."""
    logs: list[Log] = [[] for _ in range(1_000)]
    async with checked_system() as system:
        target: Any = system.spawn(counter())
        watchers = [system.spawn(scripted_actor(log)) for log in logs]
        for watcher in watchers:
            watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        for watcher in watchers[::2]:
            await system.stop(watcher)
        assert len(target.cell.extras.watches.watchers) == 500
        await system.stop(target)
        await wait_all_tasks_blocked()
    assert [len(log) for log in logs] == [0, 1] * 500


async def test_terminated_signals_come_in_the_order_of_the_stops() -> None:
    """L6."""
    log: Log = []
    async with checked_system() as system:
        targets = [system.spawn(counter()) for _ in range(1_000)]
        watcher: Any = system.spawn(scripted_actor(log))
        watcher.tell(watch(*targets))
        await wait_all_tasks_blocked()
        for target in targets:
            await system.stop(target)
        await wait_all_tasks_blocked()
        assert [signal.ref for signal in log] == targets
        assert not watcher.cell.extras.watches.watching


async def test_actors_can_watch_each_other() -> None:
    """L6: the one that stops last gets the signal."""
    log: Log = []
    async with checked_system() as system:
        first, second = system.spawn(scripted_actor(log)), system.spawn(scripted_actor(log))
        first.tell(watch(second))
        second.tell(watch(first))
        await wait_all_tasks_blocked()
        await system.stop(first)
        await wait_all_tasks_blocked()
        assert log == [Terminated(first)]


async def test_terminated_without_on_signal_fails_the_watcher() -> None:
    """L6, L8: with `DeathPactError`, about which its strategy decides."""
    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        target = system.spawn(counter())
        plain: Ref = system.spawn(Behaviors.receive(lambda ctx, message: ctx.watch(target)))
        resuming: Ref = system.spawn(
            Behaviors.supervise(
                Behaviors.receive(lambda ctx, message: ctx.watch(target)),
                OneForOneStrategy(decider=lambda failure: Directive.resume),
            )
        )
        for ref in (plain, resuming):
            ref.tell("watch")
        await wait_all_tasks_blocked()
        await system.stop(target)
        await system.wait_stopped(plain)
        await wait_all_tasks_blocked()
        assert [(event.ref, type(event.failure)) for event in stops] == [(target, type(None)), (plain, DeathPactError)]
        assert system.actor_at(resuming.path) == resuming


async def test_on_signal_can_return_any_behaviour() -> None:
    """L6: like a handler of messages."""
    log: Log = []

    async def on_signal(ctx: Ctx, signal: Any) -> Behavior[Any]:
        await anyio.lowlevel.checkpoint()
        return recorder(log)

    async with checked_system() as system:
        unhandled = collect_events(system, UnhandledMessage)
        target = system.spawn(counter())
        changing = system.spawn(Behaviors.receive(lambda ctx, message: ctx.watch(target), on_signal))
        stopping = system.spawn(
            Behaviors.receive(lambda ctx, message: ctx.watch(target), lambda ctx, signal: Behaviors.stopped())
        )
        refusing = system.spawn(
            Behaviors.receive(lambda ctx, message: ctx.watch(target), lambda ctx, signal: Behaviors.unhandled())
        )
        for ref in (changing, stopping, refusing):
            ref.tell("watch")
        await wait_all_tasks_blocked()
        await system.stop(target)
        await system.wait_stopped(stopping)
        changing.tell("changed")
        await wait_all_tasks_blocked()
        assert log == ["changed"]
        assert unhandled == [UnhandledMessage(Terminated(target), refusing)]


async def test_watch_refuses_invalid_refs() -> None:
    """L6: `ctx.watch` raises the error."""
    async with checked_system() as system, ActorSystem("another") as another:
        other_ref = another.spawn(counter())
        for make_ref in (lambda ctx: ctx.self, lambda ctx: other_ref, lambda ctx: system.dead_letters, lambda ctx: "ref"):

            def receive(ctx: Ctx, message: Any, make_ref: Any = make_ref) -> None:
                with pytest.raises(UsageError):
                    ctx.watch(make_ref(ctx))
                message.reply_to.tell("refused")

            reply: str = await system.ask(system.spawn(Behaviors.receive(receive)), Get)
            assert reply == "refused"


async def test_terminated_contains_the_exception_of_the_actor() -> None:
    """L6, L8: the same object, if the watch started before the failure."""
    log: Log = []
    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        target = system.spawn(counter())
        watcher = system.spawn(scripted_actor(log))
        watcher.tell(watch(target))
        await wait_all_tasks_blocked()
        target.tell(Fail(failure := Boom()))
        await wait_all_tasks_blocked()
        assert log == [Terminated(target, failure)]
        assert [event.failure for event in failures] == [failure]
