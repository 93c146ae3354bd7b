"""Escalation to the nearest ancestor with a strategy, and its priority in the mailbox (L7, L11)."""

from typing import Any

import anyio
import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, Directive, Mailbox, OneForOneStrategy, SupervisionStrategy
from casty_trio.events import ActorFailed, ActorRestarted
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, counter, recorder
from tests.actors.supervised_actors import Boom, Log, always, checked_system, collect_events, scripted_actor, supervised
from tests.helpers.event_loops import running_tasks

pytestmark = pytest.mark.anyio

# --- Escalation -------------------------------------------------------------------------------------------------------


def nest(depth: int, leaf: Behavior[Any], top: SupervisionStrategy | None, log: Log) -> Behavior[Any]:
    """A line of nested actors, which forward all messages to the leaf. Only the topmost actor can have a strategy."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        log.append(ctx.self.path)
        child = ctx.spawn(leaf if depth == 1 else nest(depth - 1, leaf, None, log), "child")
        ctx.spawn(recorder([]), "sibling")
        return Behaviors.receive(lambda ctx, message: child.tell(message))

    behavior = Behaviors.setup(setup)
    return behavior if top is None else Behaviors.supervise(behavior, top)


async def test_failure_escalates_to_the_nearest_ancestor_with_a_strategy() -> None:
    """L11: this ancestor fails in place of its descendant."""
    log: Log = []
    failure = Boom()
    async with checked_system() as system:
        events = collect_events(system, ActorRestarted, ActorFailed)
        leaf = Behaviors.supervise(scripted_actor([]), always(Directive.escalate))
        ref = system.spawn(nest(3, leaf, OneForOneStrategy(), log), "top")
        ref.tell(failure)
        await wait_all_tasks_blocked()
        assert log == ["/top", "/top/child", "/top/child/child"] * 2
        assert [(type(event), event.ref.path) for event in events] == [
            (ActorFailed, "/top/child/child/child"),
            (ActorFailed, "/top"),
            (ActorRestarted, "/top"),
        ]
    assert any("/top/child/child/child" in note for note in failure.__notes__)


async def test_ancestor_that_resumes_keeps_the_actors_in_between() -> None:
    """L11: only the actor that failed stops."""
    async with checked_system() as system:
        leaf = Behaviors.supervise(scripted_actor([]), always(Directive.escalate))
        ref = system.spawn(nest(2, leaf, always(Directive.resume), []), "top")
        await wait_all_tasks_blocked()
        before = system.report().actors
        ref.tell(Boom())
        await wait_all_tasks_blocked()
        assert system.report().actors == before - 1
        assert system.actor_at("/top/child/sibling") is not None
        assert system.actor_at("/top/child/child") is None


@pytest.mark.parametrize("depth", [1, 3])
async def test_system_raises_a_failure_that_no_ancestor_handles(depth: int) -> None:
    """L11, L3: it is the original exception, with the path of the actor in a note."""
    before = running_tasks()
    failure = Boom()
    leaf = Behaviors.supervise(scripted_actor([]), always(Directive.escalate))
    with pytest.raises(Boom) as caught:  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            system.spawn(nest(depth, leaf, None, []), "top").tell(failure)
            await anyio.sleep_forever()
    assert caught.value is failure
    assert any("/top" + "/child" * depth in note for note in failure.__notes__)
    assert running_tasks() == before


async def test_each_ancestor_that_escalates_again_is_named_in_a_note() -> None:
    """L11."""
    failure = Boom()
    escalating = always(Directive.escalate)
    leaf = Behaviors.supervise(scripted_actor([]), escalating)
    with pytest.raises(Boom):  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            events = collect_events(system, ActorFailed)
            system.spawn(nest(2, leaf, escalating, []), "top").tell(failure)
            await anyio.sleep_forever()
    assert [event.ref.path for event in events] == ["/top/child/child", "/top"]
    assert failure.__notes__ == ["escalated by /top/child/child", "escalated by /top"]


async def test_exception_of_the_program_wins_over_an_escalated_failure() -> None:
    """L12, L11: the system raises it unchanged, with the escalated failure in a note."""
    failure = KeyError("mine")
    with pytest.raises(KeyError) as caught:  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            system.spawn(Behaviors.supervise(scripted_actor([]), always(Directive.escalate)), "top").tell(Boom("theirs"))
            try:
                await anyio.sleep_forever()
            finally:
                raise failure
    assert caught.value is failure
    assert any("theirs" in note for note in failure.__notes__)


async def test_failure_that_is_not_escalated_does_not_reach_the_program() -> None:
    """L11, L12: a cancellation in the program remains a cancellation."""
    async with checked_system() as system:
        with anyio.CancelScope() as scope:
            scope.cancel()
            system.spawn(counter()).tell(Fail(Boom()))
            await anyio.lowlevel.checkpoint()
        assert scope.cancelled_caught


async def test_background_tasks_that_fail_together_cause_one_restart() -> None:
    """L13, L8: the other failures belong to the old incarnation, and are only published as events."""

    async def fail_at(event: anyio.Event) -> None:
        await event.wait()
        raise Boom

    gate = anyio.Event()
    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        failures = collect_events(system, ActorFailed)
        ref = system.spawn(supervised([]))
        ref.tell(lambda ctx: [ctx.start_soon(fail_at, gate) for _ in range(3)] and None)
        await wait_all_tasks_blocked()
        gate.set()
        await wait_all_tasks_blocked()
        assert len(restarts) == 1
        assert len(failures) == 3  # the other failures are published too


# --- Order in the mailbox ---------------------------------------------------------------------------------------------


async def test_escalated_failure_overtakes_queued_messages() -> None:
    """L7: also if the mailbox is full."""
    log: Log = []
    leaf = Behaviors.supervise(scripted_actor([]), always(Directive.escalate))

    def setup(ctx: Ctx) -> None:
        log.append("setup")
        ctx.spawn(leaf, "leaf")

    async with checked_system() as system:
        ref = system.spawn(supervised(log, None, setup), "top", mailbox=Mailbox(3, overflow="drop_new"))
        await wait_all_tasks_blocked()
        system.actor_at("/top/leaf").tell(Boom())  # type: ignore[union-attr] # it is running
        gate, started = anyio.Event(), anyio.Event()

        async def hold() -> None:
            started.set()
            await gate.wait()

        ref.tell(lambda ctx: hold())
        await started.wait()
        for number in range(5):
            ref.tell(number)
        await wait_all_tasks_blocked()
        gate.set()
        await wait_all_tasks_blocked()
        assert log == ["setup", "setup", 0, 1, 2]


async def test_messages_keep_their_order_through_hundreds_of_restarts() -> None:
    """L1, L8: in batches of four messages, so that a restart can happen at any place in a batch."""
    log: Log = []
    async with checked_system(settings=ActorSettings(batch=4)) as system:
        ref = system.spawn(supervised(log, OneForOneStrategy(max_restarts=1_000)))
        for number in range(200):
            ref.tell(number)
            ref.tell(Boom())
        await wait_all_tasks_blocked()
        assert log == list(range(200))
