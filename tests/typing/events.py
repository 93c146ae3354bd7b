"""Events: the types from an iterator, and the actors that can subscribe."""

from typing import assert_type

from casty_trio import ActorRef, ActorSystem
from casty_trio.events import ActorFailed, DeadLetter, Event, Lagged
from tests.typing.messages import Message


async def iterated(system: ActorSystem) -> None:
    async with system.events(DeadLetter, capacity=10) as letters:
        async for letter in letters:
            assert_type(letter, DeadLetter | Lagged)
            if isinstance(letter, DeadLetter):
                assert_type(letter.message, object)
                assert_type(letter.reason, str)
            else:
                assert_type(letter.count, int | None)

    async with system.events(Event) as events:
        async for event in events:
            assert_type(event, Event | Lagged)

    system.events(int)  # type: ignore[type-var] # pyright: ignore[reportArgumentType]


def subscribed(system: ActorSystem, log: ActorRef[Event], failures: ActorRef[ActorFailed], ref: ActorRef[Message]) -> None:
    system.event_stream.subscribe(log, DeadLetter)
    system.event_stream.subscribe(failures, ActorFailed)
    system.event_stream.unsubscribe(log)

    system.event_stream.subscribe(failures, DeadLetter)  # type: ignore[misc] # pyright: ignore[reportArgumentType, reportCallIssue]
    system.event_stream.subscribe(ref, DeadLetter)  # type: ignore[misc] # pyright: ignore[reportArgumentType, reportCallIssue]


def counted(system: ActorSystem) -> None:
    assert_type(system.report().dead_letters, int)
