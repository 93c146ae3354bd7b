"""The event stream: subscriptions, event iterators, and lost events."""

from typing import Any

import anyio
import pytest
from hypothesis import given, strategies as st
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Backoff, Behavior, Behaviors, Directive, Mailbox, OneForOneStrategy
from casty_trio.errors import SettingsError, SystemClosedError
from casty_trio.events import ActorFailed, ActorStarted, DeadLetter, Event, Lagged
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Gated, assert_no_message_lost, counter, recorder
from tests.helpers.event_loops import run
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


async def publish_while_it_restarts(system: ActorSystem, behavior: Behavior[Any]) -> None:
    """Let an actor fail and restart with a back-off of 10 s, and publish 40 dead letters in the meantime."""
    ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy(backoff=Backoff(10.0, 10.0))))
    await anyio.sleep(1)
    ref.tell("fail")
    for number in range(40):
        await anyio.sleep(1)
        system.dead_letters.tell(number)
    await anyio.sleep(1)


async def test_adapter_gets_events_until_its_actor_has_restarted(autojump_clock: MockClock) -> None:
    """L13: also if a hook of the restart fails, and the actor waits for its next start."""
    got = list[object]()
    failures = iter([ConnectionError(), ConnectionError()])

    def connect(ctx: Ctx) -> None:
        for failure in failures:
            raise failure

    def setup(ctx: Ctx) -> Behavior[Any]:
        system.event_stream.subscribe(ctx.adapter(lambda event: event), DeadLetter)

        def receive(ctx: Ctx, message: Any) -> None:
            if not isinstance(message, DeadLetter):
                raise ValueError(message)
            got.append(message.message)

        return Behaviors.receive(receive)

    async with ActorSystem() as system:
        behavior = Behaviors.with_lifecycle(Behaviors.setup(setup), post_restart=connect)
        await publish_while_it_restarts(system, behavior)
    assert got == list(range(40))


async def test_hook_that_subscribes_and_fails_gets_each_event_once(autojump_clock: MockClock) -> None:
    """L13: the subscriptions of a start that has failed end before the next one."""
    got = list[object]()
    failures = iter([ConnectionError(), ConnectionError()])

    def subscribe(ctx: Ctx) -> None:
        system.event_stream.subscribe(ctx.adapter(lambda event: event), DeadLetter)

    def reconnect(ctx: Ctx) -> None:
        subscribe(ctx)
        for failure in failures:
            raise failure

    def receive(ctx: Ctx, message: Any) -> None:
        if not isinstance(message, DeadLetter):
            raise ValueError(message)
        got.append(message.message)

    async with ActorSystem() as system:
        behavior = Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=subscribe, post_restart=reconnect)
        await publish_while_it_restarts(system, behavior)
    assert got == list(range(40))


async def test_hook_that_fails_between_two_subscriptions_loses_no_event(autojump_clock: MockClock) -> None:
    """L13: the subscriptions of the last start last until the actor has restarted."""
    got = list[object]()
    failures = iter([None, ConnectionError(), ConnectionError(), None])

    def subscribe(ctx: Ctx) -> None:
        system.event_stream.subscribe(ctx.adapter(lambda event: event), ActorFailed)
        if (failure := next(failures)) is not None:
            raise failure
        system.event_stream.subscribe(ctx.adapter(lambda event: event), DeadLetter)

    def receive(ctx: Ctx, message: Any) -> None:
        if message == "fail":
            raise ValueError(message)
        if isinstance(message, DeadLetter):
            got.append(message.message)

    async with ActorSystem() as system:
        behavior = Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=subscribe, post_restart=subscribe)
        await publish_while_it_restarts(system, behavior)
    assert got == list(range(40))


async def test_subscription_includes_subclasses_and_delivers_each_event_once() -> None:
    started, everything = list[Any](), list[Any]()
    async with ActorSystem() as system:
        started_subscriber, subscriber = system.spawn(recorder(started)), system.spawn(recorder(everything))
        await wait_all_tasks_blocked()
        system.event_stream.subscribe(started_subscriber, ActorStarted)
        system.event_stream.subscribe(subscriber, Event)
        system.event_stream.subscribe(subscriber, ActorStarted)
        ref = system.spawn(counter())
        ref.tell("not a number")
        await system.wait_stopped(ref)
        ref.tell("late")
        await wait_all_tasks_blocked()
        assert started == [ActorStarted(ref)]
        assert [type(event) for event in everything] == [ActorStarted, ActorFailed, ActorStopped, DeadLetter]


@pytest.mark.parametrize("event_types", [(ActorStarted, DeadLetter), ActorStarted | DeadLetter])
async def test_iterator_gets_events_of_several_classes(event_types: Any) -> None:
    async with ActorSystem() as system, system.events(event_types) as events:
        system.dead_letters.tell(1)
        system.spawn(counter())
        assert [type(await anext(events)) for _ in range(2)] == [DeadLetter, ActorStarted]


@pytest.mark.parametrize("event_types", [(ActorStarted, DeadLetter), ActorStarted | DeadLetter])
async def test_actor_gets_events_of_several_classes_until_it_unsubscribes(event_types: Any) -> None:
    received = list[Any]()
    async with ActorSystem() as system:
        subscriber = system.spawn(recorder(received))
        await wait_all_tasks_blocked()
        system.event_stream.subscribe(subscriber, event_types)
        system.dead_letters.tell(1)
        system.spawn(counter())
        await wait_all_tasks_blocked()
        system.event_stream.unsubscribe(subscriber, event_types)
        system.dead_letters.tell(2)
        await wait_all_tasks_blocked()
        assert [type(event) for event in received] == [DeadLetter, ActorStarted]


@pytest.mark.parametrize("event_types", [(), (ActorStarted, int), ActorStarted | None])
async def test_iterator_refuses_a_class_that_is_no_event_among_several(event_types: Any) -> None:
    async with ActorSystem() as system:
        with pytest.raises(SettingsError, match="event_type must be Event, a subclass of it, or a tuple"):
            async with system.events(event_types):
                pytest.fail("the subscription was accepted")


async def test_unsubscribe_ends_one_or_all_subscriptions_of_an_actor() -> None:
    received: list[Any] = []
    async with ActorSystem() as system:
        stream, ref = system.event_stream, system.spawn(recorder(received))
        for event_type in (ActorStarted, DeadLetter):
            stream.subscribe(ref, event_type)
        stream.unsubscribe(ref, ActorStarted)
        system.spawn(counter())
        system.dead_letters.tell(1)
        await wait_all_tasks_blocked()
        stream.unsubscribe(ref)
        stream.unsubscribe(ref, Event)
        system.dead_letters.tell(2)
        await wait_all_tasks_blocked()
        assert [event.message for event in received] == [1]


@pytest.mark.parametrize("when", ["before", "after"])
async def test_stopped_subscriber_is_removed_from_the_event_stream(when: str) -> None:
    """L4: whether it stopped before or after it subscribed. Events to it would be dead letters, which are events too."""
    async with ActorSystem() as system:
        ref = system.spawn(recorder([]))
        if when == "before":
            await system.stop(ref)
        system.event_stream.subscribe(ref, Event)
        await system.stop(ref)
        for _ in range(10):
            system.dead_letters.tell("one")
        await wait_all_tasks_blocked()
        assert system.report().dead_letters == 10
        assert_no_message_lost(system)


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
async def test_full_subscriber_of_dead_letters_causes_no_loop(overflow: Any) -> None:
    """L4: events that it loses are counted, but published to nobody. Other subscribers get all events."""
    received: list[Any] = []
    async with ActorSystem() as system:
        gated = Gated()
        full = system.spawn(gated.behavior, mailbox=Mailbox(2, overflow=overflow))
        full.tell("first")
        await gated.started.wait()
        system.event_stream.subscribe(full, DeadLetter)
        system.event_stream.subscribe(system.spawn(recorder(received)), DeadLetter)
        for number in range(100):
            system.dead_letters.tell(number)
        await wait_all_tasks_blocked()
        assert [event.message for event in received] == list(range(100))
        assert message_counts(system).dead == 98
        assert message_counts(system).queued == 2
        assert_no_message_lost(system)
        gated.gate.set()


@pytest.mark.parametrize("adapted", [False, True])
@pytest.mark.parametrize("raises", [False, True])
async def test_subscriber_that_cannot_handle_events_causes_no_loop(raises: bool, adapted: bool) -> None:
    """L4: otherwise the `UnhandledMessage` or `ActorFailed` for each event would cause the next one."""
    received: list[Any] = []

    def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
        received.append(message)
        if raises and len(received) < 100:
            raise ValueError(len(received))
        return Behaviors.unhandled() if len(received) < 100 else Behaviors.stopped()

    def subscribe(ctx: Ctx) -> Behavior[Any]:
        ref = ctx.adapter(lambda event: [event]) if adapted else ctx.self
        system.event_stream.subscribe(ref, ActorFailed if raises else Event)
        return Behaviors.receive(receive)

    async with ActorSystem() as system:
        resuming = OneForOneStrategy(decider=lambda failure: Directive.resume)
        system.spawn(Behaviors.supervise(Behaviors.setup(subscribe), resuming)).tell("one")
        await wait_all_tasks_blocked()
        assert 1 < len(received) < 10


async def test_two_full_subscribers_of_dead_letters_do_not_recurse() -> None:
    """L4: each drops its oldest message for an event, and the dropped message is a dead letter for the other one."""
    capacity = 2_000
    async with ActorSystem() as system:
        subscribers = []
        for _ in range(2):
            gated = Gated()
            ref = system.spawn(gated.behavior, mailbox=Mailbox(capacity, overflow="drop_oldest"))
            ref.tell("first")
            await gated.started.wait()
            for number in range(capacity):
                ref.tell(number)
            system.event_stream.subscribe(ref, DeadLetter)
            subscribers.append(gated)
        system.dead_letters.tell("unwanted")
        assert message_counts(system).queued == 2 * capacity
        assert_no_message_lost(system)
        for gated in subscribers:
            gated.gate.set()
        await wait_all_tasks_blocked()
        assert {len(gated.handled) for gated in subscribers} == {capacity + 1}


async def test_subscriber_with_a_full_mailbox_does_not_disturb_stopping_actors() -> None:
    """L2, L3: a rejected event raises no error in the actor that published it."""
    async with ActorSystem() as system:
        gated = Gated()
        full = system.spawn(gated.behavior, mailbox=Mailbox(1, overflow="reject"))
        full.tell("first")
        await gated.started.wait()
        full.tell("queued")
        system.event_stream.subscribe(full, Event)
        refs = [system.spawn(counter()) for _ in range(10)]
        refs[0].tell("not a number")
        for ref in refs:
            await system.stop(ref)
        assert system.report().actors == 1
        gated.gate.set()


async def test_all_subscribers_receive_events_in_the_same_order() -> None:
    """Also an event that is published during the delivery of another one."""
    first, second = list[Any](), list[Any]()
    async with ActorSystem() as system:
        gated = Gated()
        full = system.spawn(gated.behavior, mailbox=Mailbox(1, overflow="drop_oldest"))
        full.tell("first")
        await gated.started.wait()
        full.tell("queued")
        for ref in (system.spawn(recorder(first)), full, system.spawn(recorder(second))):
            system.event_stream.subscribe(ref, DeadLetter)
        system.dead_letters.tell("outer")
        await wait_all_tasks_blocked()
        assert [event.message for event in first] == [event.message for event in second] == ["outer", "queued"]
        gated.gate.set()


async def test_event_iterator_ends_when_the_system_closes() -> None:
    """It still returns buffered events. A closed system refuses new iterators and subscriptions."""
    received: list[Any] = []

    async def iterate(system: ActorSystem, ready: anyio.Event) -> None:
        async with system.events(ActorStopped) as events:
            ready.set()
            received.extend([event async for event in events])

    async with anyio.create_task_group() as nursery, ActorSystem() as system:
        ready = anyio.Event()
        nursery.start_soon(iterate, system, ready)
        await ready.wait()
        refs = {system.spawn(counter()) for _ in range(5)}
        await wait_all_tasks_blocked()
    assert {event.ref for event in received} == refs
    with pytest.raises(SystemClosedError):
        async with system.events(Event):
            pass
    for ref in (system.dead_letters, *refs):
        with pytest.raises(SystemClosedError):
            system.event_stream.subscribe(ref, Event)


async def test_event_iterator_is_removed_when_its_block_ends() -> None:
    """Also after `break` or an exception. The iterator then returns no more events."""
    async with ActorSystem() as system:
        for _ in range(3):
            async with system.events(DeadLetter) as events:
                system.dead_letters.tell("x")
                async for _event in events:
                    break
            assert [event async for event in events] == []
        with pytest.raises(KeyError):
            async with system.events(DeadLetter):
                raise KeyError
        assert not runtime_of(system).event_stream._iterators


async def test_cancelled_wait_for_an_event_loses_no_event() -> None:
    async with ActorSystem() as system, system.events(DeadLetter) as events:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await anext(events)
        system.dead_letters.tell(1)
        with anyio.CancelScope() as scope:
            scope.cancel()
            await anext(events)
        event = await anext(events)
        assert isinstance(event, DeadLetter)
        assert event.message == 1


@given(st.integers(1, 4), st.lists(st.integers(0, 6), max_size=12))
def test_events_and_lagged_markers_add_up_to_all_published_events(loop_name: str, capacity: int, bursts: list[int]) -> None:
    """In order, and for any speed of the reader."""

    async def program() -> None:
        numbers: list[int] = []
        published = 0

        def add(event: DeadLetter | Lagged) -> None:
            match event:
                case Lagged(count):
                    assert count is not None
                    assert count > 0
                    numbers.extend(range(len(numbers), len(numbers) + count))
                case DeadLetter(message):
                    assert isinstance(message, int)
                    numbers.append(message)

        async with ActorSystem() as system, system.events(DeadLetter, capacity=capacity) as events:
            for burst in bursts:
                for _ in range(burst):
                    system.dead_letters.tell(published)
                    published += 1
                if len(numbers) < published:
                    add(await anext(events))
            while len(numbers) < published:
                with anyio.fail_after(1):
                    add(await anext(events))
        assert numbers == list(range(published))

    run(program, loop_name)


async def test_lagged_marker_follows_the_last_buffered_event() -> None:
    """It does not wait for a later event, and needs no room in the buffer."""
    async with ActorSystem() as system, system.events(DeadLetter, capacity=1) as events:
        for number in range(5):
            system.dead_letters.tell(number)
        first, lagged = await anext(events), await anext(events)
        assert isinstance(first, DeadLetter)
        assert lagged == Lagged(4)
        system.dead_letters.tell(5)
        again = await anext(events)
        assert isinstance(again, DeadLetter)
        assert again.message == 5


async def test_event_iterator_buffers_1024_events_by_default() -> None:
    """As docs/reference/settings.md says ("Arguments with defaults")."""
    async with ActorSystem() as system, system.events(DeadLetter) as events:
        for number in range(1025):
            system.dead_letters.tell(number)
        received = [await anext(events) for _ in range(1025)]
        assert [type(event) for event in received[-2:]] == [DeadLetter, Lagged]


async def test_event_iterator_refuses_a_capacity_of_zero() -> None:
    async with ActorSystem() as system:
        with pytest.raises(SettingsError):
            async with system.events(Event, capacity=0):
                pass


async def test_lagged_marker_wakes_a_waiting_reader() -> None:
    """The second reader of the iterator does not wait for a later event."""
    received: list[Any] = []

    async def read(events: Any) -> None:
        received.append(await anext(events))

    async with ActorSystem() as system, system.events(DeadLetter, capacity=1) as events:
        with anyio.move_on_after(1):
            async with anyio.create_task_group() as nursery:
                for _ in range(2):
                    nursery.start_soon(read, events)
                await wait_all_tasks_blocked()
                for number in range(3):
                    system.dead_letters.tell(number)
        assert received[1:] == [Lagged(2)]


async def test_two_readers_of_one_iterator_share_the_events() -> None:
    received: list[Any] = []

    async def read(events: Any) -> None:
        received.append(await anext(events))

    async with ActorSystem() as system, system.events(DeadLetter) as events:
        async with anyio.create_task_group() as nursery:
            for _ in range(2):
                nursery.start_soon(read, events)
            await wait_all_tasks_blocked()
            system.dead_letters.tell(1)
            system.dead_letters.tell(2)
        assert sorted(event.message for event in received) == [1, 2]


async def test_event_without_subscribers_is_not_created() -> None:
    async with ActorSystem() as system:
        created: list[Any] = []

        def create(*fields: object) -> Event:
            created.append(fields)
            return Event()

        runtime_of(system).publish(create, 1)
        assert created == []


async def test_subscriber_can_cause_further_events_in_its_handler() -> None:
    """The events arrive as messages, not as nested calls."""
    events: list[str] = []

    def receive(ctx: Ctx, message: Any) -> None:
        events.append(type(message).__name__)
        if isinstance(message, ActorStopped) and len(events) < 10:
            ctx.stop(ctx.spawn(counter()))

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive))
        await wait_all_tasks_blocked()
        system.event_stream.subscribe(ref, ActorStopped)
        await system.stop(system.spawn(counter()))
        await wait_all_tasks_blocked()
        assert events == ["ActorStopped"] * 10
