"""Events and settings: every event type is published, and every setting has an effect (L14)."""

import dataclasses
import logging
import math
import time
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Any

import anyio
import msgspec
import pytest
from trio.testing import MockClock

import casty_trio
from casty_trio import (
    ActorRef,
    ActorStopped,
    ActorSystem,
    AllForOneStrategy,
    Backoff,
    Behavior,
    Behaviors,
    Mailbox,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
)
from casty_trio._base.interfaces import events as definitions
from casty_trio._base.interfaces.events import LoopBlocked, NodeGone, ShardEvent, StateRecovered, TakeOverAdvanced
from casty_trio._base.interfaces.lease import LeaseEvent
from casty_trio.errors import SettingsError, StashFullError
from casty_trio.events import (
    ActorFailed,
    ActorRestarted,
    ActorStarted,
    ClientEvent,
    ClusterEvent,
    DeadLetter,
    Event,
    Lagged,
    LinkLost,
    MailboxHighWater,
    ShutdownHookFailed,
    SpyEvent,
    StateRecoveryFailed,
    StoreAvailable,
    StoreUnavailable,
    UnhandledMessage,
)
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, counter, hung, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor, supervised
from tests.helpers.event_loops import run
from tests.helpers.internals import runtime_of

pytestmark = pytest.mark.anyio

# --- Events -----------------------------------------------------------------------------------------------------------


async def provoke_started(system: ActorSystem) -> Event:
    return ActorStarted(system.spawn(counter()))


async def provoke_stopped(system: ActorSystem) -> Event:
    ref = system.spawn(counter())
    await system.stop(ref)
    return ActorStopped(ref)


async def provoke_failed(system: ActorSystem) -> Event:
    ref, failure = system.spawn(counter()), Boom()
    ref.tell(Fail(failure))
    return ActorFailed(ref, failure)


async def provoke_restarted(system: ActorSystem) -> Event:
    ref, failure = system.spawn(supervised([])), Boom()
    ref.tell(failure)
    return ActorRestarted(ref, failure)


async def provoke_unhandled(system: ActorSystem) -> Event:
    ref = system.spawn(Behaviors.receive(lambda ctx, message: Behaviors.unhandled()))
    ref.tell("what")
    return UnhandledMessage("what", ref)


async def provoke_high_water(system: ActorSystem) -> Event:
    ref = system.spawn(counter())
    for _ in range(runtime_of(system).settings.high_water):
        ref.tell(1)
    return MailboxHighWater(ref, runtime_of(system).settings.high_water)


async def provoke_dead_letter(system: ActorSystem) -> Event:
    system.dead_letters.tell("unwanted")
    return DeadLetter("unwanted", system.dead_letters, "sent to the dead letters")


PROVOKE: dict[type[Event], Callable[[ActorSystem], Awaitable[Event]]] = {
    ActorFailed: provoke_failed,
    ActorRestarted: provoke_restarted,
    ActorStarted: provoke_started,
    ActorStopped: provoke_stopped,
    DeadLetter: provoke_dead_letter,
    MailboxHighWater: provoke_high_water,
    UnhandledMessage: provoke_unhandled,
}
ELSEWHERE = {
    Event,
    Lagged,
    LinkLost,
    LoopBlocked,
    NodeGone,
    ShutdownHookFailed,
    SpyEvent,
    StateRecovered,
    StateRecoveryFailed,
    StoreAvailable,
    StoreUnavailable,
    TakeOverAdvanced,
}
"""The base class, and event types that are tested together with the feature that publishes them."""


def test_every_event_type_has_a_test() -> None:
    """L14: add a function to `PROVOKE` for a new event type."""
    defined = {thing for thing in vars(definitions).values() if isinstance(thing, type) and issubclass(thing, Event)}
    local = {event for event in defined if not issubclass(event, ClusterEvent | ClientEvent | LeaseEvent | ShardEvent)}
    assert local == PROVOKE.keys() | ELSEWHERE


@pytest.mark.parametrize("event_type", list(PROVOKE))
async def test_every_event_is_emitted(event_type: type[Event]) -> None:
    """L14: with the documented fields, to subscribers of its class and to subscribers of all events."""
    async with checked_system(settings=ActorSettings(high_water=64)) as system:
        exact, all_events = collect_events(system, event_type), collect_events(system, Event)
        await wait_all_tasks_blocked()
        exact.clear()
        expected = await PROVOKE[event_type](system)
        await wait_all_tasks_blocked()
        assert expected in exact
        assert expected in all_events
        assert all(isinstance(event, event_type) for event in exact)


async def test_high_water_event_is_repeated_when_the_mailbox_has_doubled() -> None:
    """L14: a mailbox that is emptied in time publishes no event."""
    async with checked_system(settings=ActorSettings(high_water=100)) as system:
        events = collect_events(system, MailboxHighWater)
        idle = system.spawn(counter())
        for _ in range(50):
            for _ in range(50):
                idle.tell(1)
            await wait_all_tasks_blocked()
        assert events == []
        busy = system.spawn(hung())
        for _ in range(1_000):
            busy.tell(1)
        await wait_all_tasks_blocked()
        queued = [event.queued for event in events]
        assert 100 <= queued[0] < 200
        assert all(later >= 2 * earlier for earlier, later in pairwise(queued))
        assert len(queued) >= 3
        await system.stop(busy, grace=0)


async def test_high_water_event_is_published_again_after_the_mailbox_was_emptied() -> None:
    async with checked_system(settings=ActorSettings(high_water=100)) as system:
        events = collect_events(system, MailboxHighWater)
        ref = system.spawn(counter())
        published = list[int]()
        for _ in range(2):
            for _ in range(1_000):
                ref.tell(1)
            await wait_all_tasks_blocked()
            published.append(len(events))
        assert published[1] == 2 * published[0] > 0


async def test_high_water_event_counts_stashed_messages(autojump_clock: MockClock) -> None:
    """L14: also if the actor stashes each message before the next one is sent."""
    async with checked_system(settings=ActorSettings(high_water=10)) as system:
        events = collect_events(system, MailboxHighWater)
        ref: Any = system.spawn(Behaviors.receive(lambda ctx, message: ctx.stash.add(message)))
        for number in range(30):
            ref.tell(number)
            await wait_all_tasks_blocked()
        assert [event.queued for event in events] == [10, 20]


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest"])
async def test_high_water_event_is_published_while_a_full_mailbox_drops_messages(overflow: Any) -> None:
    """L14: messages that are dropped do not hide that the mailbox has grown past its mark."""
    async with checked_system(settings=ActorSettings(high_water=100)) as system:
        events = collect_events(system, MailboxHighWater)
        ref = system.spawn(hung(), mailbox=Mailbox(100, overflow))
        ref.tell(1)
        await wait_all_tasks_blocked()  # the actor handles this message forever
        for _ in range(200):
            ref.tell(1)
        await wait_all_tasks_blocked()
        assert [event.queued for event in events] == [100]
        await system.stop(ref, grace=0)


# --- Settings ---------------------------------------------------------------------------------------------------------


async def messages_per_step(settings: ActorSettings) -> object:
    """How many messages an actor handles before other tasks run."""
    handled: list[int] = []
    in_one_step: list[int] = []
    async with ActorSystem(settings=settings) as system:
        ref = system.spawn(recorder(handled))
        await wait_all_tasks_blocked()
        for number in range(100):
            ref.tell(number)
        while sum(in_one_step) < 100:
            await anyio.lowlevel.checkpoint()
            in_one_step.append(len(handled) - sum(in_one_step))
    *full, _ = filter(None, in_one_step)
    return min(full)  # Trio shuffles its tasks, so the actor may take two steps between two of this task


async def grace_of_stop(settings: ActorSettings) -> object:
    """How long a stop waits for a handler."""
    async with ActorSystem(settings=settings) as system:
        ref = system.spawn(hung())
        ref.tell("go")
        await wait_all_tasks_blocked()
        await system.stop(ref)
    return anyio.current_time()


async def grace_of_shutdown(settings: ActorSettings) -> object:
    """How long the system waits for a handler when it closes."""
    async with ActorSystem(settings=settings) as system:
        system.spawn(hung()).tell("go")
        await wait_all_tasks_blocked()
    return anyio.current_time()


async def hook_timeout(settings: ActorSettings) -> object:
    """How long a `post_stop` hook may take."""

    async def post_stop(ctx: Ctx) -> None:
        await anyio.sleep_forever()

    async with ActorSystem(settings=settings) as system:
        system.spawn(Behaviors.with_lifecycle(counter(), post_stop=post_stop))
    return anyio.current_time()


async def high_water(settings: ActorSettings) -> object:
    """The number of queued messages at the first event."""
    async with ActorSystem(settings=settings) as system:
        events = collect_events(system, MailboxHighWater)
        ref = system.spawn(counter())
        for _ in range(2_000):
            ref.tell(1)
        await wait_all_tasks_blocked()
    return events[0].queued


async def stash_capacity(settings: ActorSettings) -> object:
    """How many messages fit into a stash."""

    def fill(ctx: Ctx, message: Any) -> None:
        try:
            while True:
                ctx.stash.add("x")
        except StashFullError:
            assert len(ctx.stash) == ctx.stash.capacity
            sizes.append(len(ctx.stash))

    sizes: Log = []
    async with ActorSystem(settings=settings) as system:
        system.spawn(Behaviors.receive(fill)).tell("go")
        await wait_all_tasks_blocked()
    return sizes[0]


async def blocked_after(settings: ActorSettings) -> object:
    """The number of events about a handler that blocks for 0.3 seconds."""

    def block(ctx: Ctx, message: Any) -> None:
        time.sleep(0.3)

    async with ActorSystem(settings=settings) as system:
        events = collect_events(system, LoopBlocked)
        system.spawn(Behaviors.receive(block)).tell("go")
        await wait_all_tasks_blocked()
        await wait_all_tasks_blocked()  # first for the report of the watchdog thread, then for the event
    return len(events)


async def slow_after(settings: ActorSettings) -> object:
    """The number of warnings about a handler that waits for 0.1 seconds."""
    records: list[logging.LogRecord] = []
    handler, logger = logging.Handler(logging.WARNING), logging.getLogger("casty_trio.actors")
    handler.emit = records.append  # type: ignore[method-assign, assignment] # a handler that collects
    logger.addHandler(handler)
    try:
        async with ActorSystem(settings=settings) as system:
            system.spawn(Behaviors.receive(lambda ctx, wait: wait(0.1))).tell(anyio.sleep)
            await anyio.sleep(0.1)
    finally:
        logger.removeHandler(handler)
    return len(records)


async def metrics(settings: ActorSettings) -> object:
    """The number of calls in the report."""
    async with ActorSystem(settings=settings) as system:
        system.spawn(counter(), "counter").tell(1)
        await wait_all_tasks_blocked()
        return system.report().type("counter").handled


DIFFERENCES: list[tuple[str, Callable[[ActorSettings], Awaitable[object]], Any, object, Any, object]] = [
    ("batch", messages_per_step, 1, 1, 7, 7),
    ("grace", grace_of_stop, 1.5, 1.5, 0.0, 0.0),
    ("grace", grace_of_shutdown, 2.5, 2.5, 5.0, 5.0),
    ("hook_timeout", hook_timeout, 0.5, 0.5, 4.0, 4.0),
    ("high_water", high_water, 16, 16, 1024, 1024),
    ("stash_capacity", stash_capacity, 1, 1, 30, 30),
    ("blocked_after", blocked_after, 0.02, 1, math.inf, 0),
    ("slow_after", slow_after, 0.02, 1, math.inf, 0),
    ("metrics", metrics, True, 1, False, 0),
]


def test_every_public_setting_has_a_test() -> None:
    """L14: add a line to `DIFFERENCES` for a new actor setting. Other classes of settings have their own tests."""
    assert {name for name, *_ in DIFFERENCES} == {field.name for field in dataclasses.fields(ActorSettings)}
    settings = set(casty_trio.settings.__all__)
    cluster_settings = {"AccessSettings", "ClusterSettings", "DetectorSettings", "LinkSettings"}
    feature_settings = {
        "ClientSettings",
        "EntitySettings",
        "ReceptionistSettings",
        "ShardingSettings",
        "SingletonSettings",
        "TraceSettings",
        "WorkflowSettings",
    }
    assert settings == cluster_settings | feature_settings | {"ActorSettings", "Settings", "ShutdownSettings"}


@pytest.mark.parametrize(("name", "measure", "value", "result", "other_value", "other_result"), DIFFERENCES)
def test_every_setting_is_read(
    loop_name: str,
    name: str,
    measure: Callable[[ActorSettings], Awaitable[object]],
    value: Any,
    result: object,
    other_value: Any,
    other_result: object,
) -> None:
    """L14: two values cause two different behaviours."""
    assert run(lambda: measure(ActorSettings(**{name: value})), loop_name) == result
    assert run(lambda: measure(ActorSettings(**{name: other_value})), loop_name) == other_result


# --- Parameters of strategies, back-off and mailboxes -----------------------------------------------------------------


async def start_times(strategy: SupervisionStrategy, failures: int, interval: float) -> list[float]:
    """The times at which an actor starts that fails this often, at this interval."""
    times: list[float] = []
    async with checked_system() as system:
        ref = system.spawn(supervised([], strategy, lambda ctx: times.append(anyio.current_time())))
        for _ in range(failures):
            await anyio.sleep(interval)
            ref.tell(Boom())
        await anyio.sleep(100)
    return times


@pytest.mark.parametrize("kind", [OneForOneStrategy, AllForOneStrategy, RestForOneStrategy])
def test_every_parameter_of_a_strategy_is_read(loop_name: str, kind: type[SupervisionStrategy]) -> None:
    """L14."""
    stop = casty_trio.Directive.stop
    has_effect = {
        "max_restarts": run(lambda: start_times(kind(max_restarts=1), 5, 1), loop_name) == [0, 1],
        "within": run(lambda: start_times(kind(max_restarts=1, within=1), 5, 1), loop_name) == [0, 1, 2, 3, 4, 5],
        "backoff": run(lambda: start_times(kind(backoff=Backoff(2, 2, jitter=0)), 1, 1), loop_name) == [0, 3],
        "decider": run(lambda: start_times(kind(decider=lambda failure: stop), 5, 1), loop_name) == [0],
    }
    assert all(has_effect.values()), has_effect
    assert has_effect.keys() == {field.name for field in dataclasses.fields(kind)}


def test_every_parameter_of_a_backoff_is_read(loop_name: str) -> None:
    """L14."""

    def delays(**changed: float) -> list[float]:
        backoff = Backoff(**{"initial": 1.0, "maximum": 16.0, "factor": 2.0, "jitter": 0.0, **changed})
        times = run(lambda: start_times(OneForOneStrategy(max_restarts=6, backoff=backoff), 4, 1), loop_name)
        return [round(after - before - 1, 6) for before, after in zip([0.0, *times[1:]], times[1:], strict=False)]

    default = delays()
    for name, value in {"initial": 3.0, "maximum": 1.5, "factor": 3.0, "jitter": 0.5}.items():
        assert delays(**{name: value}) != default, name
    assert {field.name for field in dataclasses.fields(Backoff)} == {"initial", "maximum", "factor", "jitter"}


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (OneForOneStrategy, {"max_restarts": -1}),
        (OneForOneStrategy, {"within": 0}),
        (OneForOneStrategy, {"within": float("nan")}),
        (Backoff, {"initial": 0, "maximum": 1}),
        (Backoff, {"initial": 2, "maximum": 1}),
        (Backoff, {"initial": 1, "maximum": 1, "factor": 0.5}),
        (Backoff, {"initial": 1, "maximum": 1, "jitter": 1}),
        (Backoff, {"initial": 1, "maximum": 1, "jitter": -0.1}),
        (ActorSettings, {"grace": -1}),
        (ActorSettings, {"hook_timeout": float("nan")}),
        (ActorSettings, {"stash_capacity": 0}),
        (Mailbox, {"capacity": 0}),
    ],
)
def test_invalid_values_raise_a_settings_error(kind: Any, values: dict[str, Any]) -> None:
    """L14."""
    with pytest.raises(SettingsError):
        kind(**values)


def test_events_are_frozen_and_compare_by_value() -> None:
    """L14."""
    for event_type in PROVOKE:
        assert event_type.__struct_config__.frozen
        assert event_type.__struct_config__.eq
        assert all(field.name.isidentifier() for field in msgspec.structs.fields(event_type))


async def test_unhandled_message_is_published_and_keeps_the_behaviour(autojump_clock: MockClock) -> None:
    """L14, L2: from plain and coroutine handlers."""

    async def unhandled_after_a_second(ctx: Ctx, message: Any) -> Behavior[Any]:
        await anyio.sleep(1)
        return Behaviors.unhandled()

    async with checked_system() as system:
        events = collect_events(system, UnhandledMessage)
        ref = system.spawn(Behaviors.receive(unhandled_after_a_second))
        plain = system.spawn(scripted_actor([]))
        for message in (1, 2):
            ref.tell(message)
        plain.tell(Behaviors.unhandled())
        await anyio.sleep(5)
        assert [event.message for event in events if event.ref == ref] == [1, 2]
        assert len(events) == 3


async def test_late_replies_do_not_use_up_the_log_lines_for_lost_messages(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "casty_trio.actors")

    def reply_twice(ctx: Ctx, reply_to: ActorRef[str]) -> None:
        reply_to.tell("one")
        reply_to.tell("two")

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(reply_twice))
        assert [await system.ask(ref, lambda reply_to: reply_to) for _ in range(11)] == ["one"] * 11
        system.dead_letters.tell("lost")
    [logged] = [record.getMessage() for record in caplog.records if "dead letter" in record.getMessage()]
    assert "dead letter for /$dead-letters (sent to the dead letters): str" in logged


async def test_ten_dead_letters_are_logged_and_all_are_counted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "casty_trio.actors")
    async with ActorSystem() as system:
        for number in range(50):
            system.dead_letters.tell(number)
        assert system.report().dead_letters == 50
    assert sum("dead letter" in text for text in caplog.messages) == 10
