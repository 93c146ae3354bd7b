"""Counts of messages, asks and actors, checked with random programs and random trees (L3, L4, L5)."""

import contextlib
import functools
import math
from collections import Counter
from typing import Any

import anyio
import pytest
from anyio.abc import TaskGroup
from hypothesis import given, strategies as st

from casty_trio import ActorStopped, ActorSystem, Behavior, Behaviors, Mailbox
from casty_trio._actors.asks.ask import AskSlot
from casty_trio.errors import AskError, MailboxFullError, OutcomeUnknownError, SystemClosedError
from casty_trio.events import ActorStarted, DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Get, Ref, assert_no_message_lost, assert_nothing_is_left, counter, recorder
from tests.helpers.event_loops import run, running_tasks
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio

ACTORS = 4

MAILBOXES = st.sampled_from(
    [None, None, *(Mailbox(capacity, overflow) for capacity in (1, 3) for overflow in ("drop_new", "drop_oldest", "reject"))]
)
ACTOR_INDEXES = st.integers(0, ACTORS - 1)
COMMANDS = st.sampled_from(["become", "wait", "fail", "stop", "reply", "nothing", "shield", "hang"])
STEPS_OF_A_PROGRAM = st.one_of(
    st.tuples(st.just("tell"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("burst"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("send"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("send with limit"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("ask"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("ask with limit"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("stop"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("spawn again"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("sleep"), ACTOR_INDEXES, COMMANDS),
    st.tuples(st.just("check counts"), ACTOR_INDEXES, COMMANDS),
)


def command_actor(behaves_async: bool) -> Behavior[Any]:
    """Executes the command in each message."""

    def execute(ctx: Ctx, message: Any) -> Any:
        command, reply_to = message
        if command == "fail":
            raise ValueError(message)
        if command == "stop":
            return Behaviors.stopped()
        if command == "reply" and reply_to is not None:
            reply_to.tell("replied")
        return command_actor(not behaves_async) if command == "become" else None

    async def receive(ctx: Ctx, message: Any) -> Any:
        match message[0]:
            case "wait":
                await anyio.sleep(0.5)
            case "hang":
                await anyio.sleep_forever()
            case "shield":
                with anyio.CancelScope(shield=True):
                    await anyio.sleep(1)
            case _:
                pass
        return execute(ctx, message)

    return Behaviors.receive(receive if behaves_async else execute)


class Program:
    """Executes steps on several actors, and counts its messages and asks."""

    def __init__(self, system: ActorSystem, kinds: list[tuple[Mailbox | None, bool]], tasks: TaskGroup) -> None:
        self.system = system
        self.kinds = kinds
        self.tasks = tasks
        self.accepted = self.started_asks = self.finished_asks = 0
        self.refs: list[Ref] = [self.spawn(index) for index in range(ACTORS)]

    def spawn(self, index: int) -> Ref:
        """Spawn the actor with this index."""
        mailbox, behaves_async = self.kinds[index]
        return self.system.spawn(command_actor(behaves_async), f"actor-{index}", mailbox=mailbox)

    async def step(self, step: str, index: int, command: str) -> None:
        """Execute one step."""
        ref = self.refs[index]
        match step:
            case "tell":
                self.tell(ref, command)
            case "burst":
                for _ in range(70):
                    self.tell(ref, command)
            case "send" | "send with limit":
                self.tasks.start_soon(self.send, ref, command, 0.25 if "limit" in step else math.inf)
            case "ask" | "ask with limit":
                self.tasks.start_soon(self.ask, ref, command, 0.75 if "limit" in step else math.inf)
            case "stop":
                self.tasks.start_soon(self.system.stop, ref)
            case "spawn again":
                if self.system.actor_at(ref.path) is None:
                    self.refs[index] = self.spawn(index)
            case "sleep":
                await anyio.sleep(0.4)
            case _:
                assert_no_message_lost(self.system)
                await anyio.lowlevel.checkpoint()

    def tell(self, ref: Ref, command: str) -> None:
        """Tell a command. A rejected message counts as accepted too, because it becomes a dead letter."""
        self.accepted += 1
        with contextlib.suppress(MailboxFullError):
            ref.tell((command, None))

    async def send(self, ref: Ref, command: str, time_limit: float) -> None:
        """Send a command, and count it when `send` returns."""
        with anyio.move_on_after(time_limit):
            await ref.send((command, None))
            self.accepted += 1

    async def ask(self, ref: Ref, command: str, time_limit: float) -> None:
        """Ask, with a time limit around the ask."""
        self.started_asks += 1
        self.accepted += 1
        try:
            with anyio.move_on_after(time_limit):
                await self.system.ask(ref, lambda reply_to: (command, reply_to), timeout=3)
        except AskError:
            pass
        self.finished_asks += 1


@given(
    st.lists(st.tuples(MAILBOXES, st.booleans()), min_size=ACTORS, max_size=ACTORS),
    st.lists(STEPS_OF_A_PROGRAM, max_size=40),
    st.booleans(),
)
def test_accepted_messages_are_handled_or_become_dead_letters(
    loop_name: str, kinds: list[tuple[Mailbox | None, bool]], steps: list[tuple[str, int, str]], stop_immediately: bool
) -> None:
    """L3, L4, L5: sent == handled + dead + queued at all times; all asks end, and no task remains."""

    async def main() -> None:
        before, dead_letters = running_tasks(), list[DeadLetter]()
        async with anyio.create_task_group() as tasks, ActorSystem() as system:
            dead_letter_recorder = system.spawn(recorder(dead_letters), "dead-letters")
            system.event_stream.subscribe(dead_letter_recorder, DeadLetter)
            program = Program(system, kinds, tasks)
            for step in steps:
                await program.step(*step)
            if not stop_immediately:
                await anyio.sleep(10)
                await wait_all_tasks_blocked()
                counts = message_counts(system)
                assert_no_message_lost(system)
                assert len(dead_letters) == system.report().dead_letters
                # the recorder of dead letters has received one message for each
                assert counts.sent - len(dead_letters) >= program.accepted
                assert program.started_asks == program.finished_asks
        assert program.started_asks == program.finished_asks
        assert_nothing_is_left(system)
        assert running_tasks() == before

    run(main, loop_name)


# --- Trees ------------------------------------------------------------------------------------------------------------

TREE = st.recursive(st.just(()), lambda children: st.lists(children, max_size=4).map(tuple), max_leaves=20)
ACTIONS = st.lists(
    st.tuples(st.sampled_from(["stop", "fail", "hang", "slow", "spawn", "end", "sleep"]), st.integers(0, 1_000))
)


def tree_of_actors(children: tuple[Any, ...], refs: list[Ref]) -> Behavior[Any]:
    """An actor with these descendants, all of which execute commands."""

    async def receive(ctx: Ctx, message: str) -> Any:
        match message:
            case "fail":
                raise ValueError(ctx.self.path)
            case "hang":
                await anyio.sleep_forever()
            case "slow":
                await anyio.sleep(1)
            case "end":
                return Behaviors.stopped()
            case _:
                with contextlib.suppress(SystemClosedError):
                    refs.append(ctx.spawn(tree_of_actors(((), ()), refs)))
        return None

    def setup(ctx: Ctx) -> Behavior[Any]:
        refs.extend(ctx.spawn(tree_of_actors(child, refs)) for child in children)
        return Behaviors.receive(receive)

    return Behaviors.setup(setup)


def record_starts_and_stops(system: ActorSystem, events: list[tuple[str, Ref]]) -> None:
    """Record starts and stops also during a cancellation, when no actor could subscribe."""
    publish = runtime_of(system).publish

    def record(event_type: Any, *fields: Any) -> None:
        if event_type in (ActorStarted, ActorStopped):
            events.append((event_type.__name__, fields[0]))
        publish(event_type, *fields)

    runtime_of(system).publish = record  # type: ignore[method-assign] # replaced for the test


async def execute_actions(system: ActorSystem, refs: list[Ref], actions: list[tuple[str, int]], tasks: TaskGroup) -> None:
    """Apply random actions to random actors of the tree."""
    for action, number in actions:
        ref = refs[number % len(refs)]
        match action:
            case "sleep":
                await anyio.sleep(number / 100)
            case "stop":
                tasks.start_soon(functools.partial(system.stop, ref, grace=0.5))
            case _:
                ref.tell(action)


def check_order(events: list[tuple[str, Ref]]) -> None:
    """Check that each started actor stops once, and after its children."""
    starts = Counter(ref for kind, ref in events if kind == "ActorStarted")
    stops = Counter(ref for kind, ref in events if kind == "ActorStopped")
    assert all(count == 1 for count in [*starts.values(), *stops.values()])
    assert starts.keys() <= stops.keys()
    running: set[str] = set()
    for kind, ref in events:
        if kind == "ActorStarted":
            running.add(ref.path)
        else:
            running.discard(ref.path)
            assert not any(path.startswith(ref.path + "/") for path in running)
    assert not running


@pytest.mark.parametrize("ending", ["normal", "raise", "cancel"])
@given(tree=TREE, actions=ACTIONS, wait_for_start=st.booleans())
def test_children_stop_before_their_parents(
    loop_name: str, ending: str, tree: tuple[Any, ...], actions: list[tuple[str, int]], wait_for_start: bool
) -> None:
    """L3, L9: in random trees with random stops, failures and handlers that hang."""
    events: list[tuple[str, Ref]] = []

    async def main() -> None:
        refs: list[Ref] = []
        system = ActorSystem()
        record_starts_and_stops(system, events)
        before = running_tasks()
        with contextlib.suppress(KeyError), anyio.CancelScope() as scope:
            async with anyio.create_task_group() as tasks, system:
                refs.append(system.spawn(tree_of_actors(tree, refs), "top"))
                if wait_for_start:
                    await wait_all_tasks_blocked()
                await execute_actions(system, refs, actions, tasks)
                if ending == "cancel":
                    scope.cancel()
                if ending == "raise":
                    raise KeyError
        assert running_tasks() == before
        assert_no_message_lost(system)
        assert system.report().actors == 0

    run(main, loop_name)
    check_order(events)


# --- Statistics -------------------------------------------------------------------------------------------------------


async def test_statistics_add_up_at_every_checkpoint() -> None:
    """L4: also for a message that an idle actor has not started to handle, and during a stop."""
    async with ActorSystem() as system:
        ref = system.spawn(counter())
        await wait_all_tasks_blocked()
        ref.tell(1)
        ref.tell(2)
        counts = message_counts(system)
        assert (counts.sent, counts.handled, counts.queued) == (2, 0, 2)
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(system.stop, ref)
            for _ in range(5):
                assert_no_message_lost(system)
                await anyio.lowlevel.checkpoint()
        assert_no_message_lost(system)


async def test_statistics_include_stopped_actors_and_descendants() -> None:
    """L4."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        child = ctx.spawn(counter())
        return Behaviors.receive(lambda ctx, message: child.tell(message))

    async with ActorSystem() as system:
        for _ in range(3):
            ref = system.spawn(Behaviors.setup(setup), "top")
            ref.tell(1)
            total: int = await system.ask(ref, Get)
            assert total == 1
            assert system.report().actors == 2
            await system.stop(ref)
        counts = message_counts(system)
        assert (
            system.report().actors,
            counts.sent,
            counts.handled,
            counts.dead,
            counts.queued,
            system.report().open_asks,
        ) == (0, 12, 12, 0, 0, 0)
        assert repr(system) == "<ActorSystem casty with 0 actors>"


async def test_repeated_ask_that_an_actor_refuses_is_a_dead_letter() -> None:
    async with ActorSystem() as system:
        ref: Any = system.spawn(counter())
        slot = AskSlot(runtime_of(system), ref, 5.0, anyio.current_time())
        slot.on_repeated()
        ref.deliver(Get(slot), slot)
        await wait_all_tasks_blocked()
        assert isinstance(slot.error, OutcomeUnknownError)
        counts = message_counts(system)
        assert (counts.sent, counts.dead, counts.queued) == (1, 1, 0)
