"""Messages, behaviours and helper functions that the tests of local actors share."""

from dataclasses import dataclass
from typing import Any

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio.errors import AskError
from tests.helpers.internals import message_counts

Ctx = ActorContext[Any]
Ref = ActorRef[Any]


@dataclass(frozen=True)
class Get:
    """Requests the state of `counter`; other actors reply with the tag."""

    reply_to: Ref
    tag: object = None


@dataclass(frozen=True)
class Fail:
    """Makes `counter` raise the error."""

    error: BaseException
    reply_to: Ref | None = None


class Panic(BaseException):
    """The failure of a library."""


async def kept_cancellation() -> BaseException:
    """The cancellation of a scope that has ended. A helper that keeps the error of its first caller raises it for others."""
    kept: list[BaseException] = []
    with anyio.CancelScope() as scope:
        scope.cancel()
        try:
            await anyio.lowlevel.checkpoint()
        except anyio.get_cancelled_exc_class() as cancelled:
            kept.append(cancelled)
            raise
    return kept[0]


async def ask_into(results: list[Any], system: ActorSystem, ref: Ref, timeout: float = 5.0, tag: object = None) -> None:
    """Ask an actor, and append the reply or the error to a list."""
    try:
        reply: Any = await system.ask(ref, lambda reply_to: Get(reply_to, tag), timeout=timeout)
        results.append(reply)
    except AskError as error:
        results.append(error)


def recorder(received: list[Any]) -> Behavior[Any]:
    """An actor that appends every message to a list."""

    def receive(ctx: Ctx, message: Any) -> None:
        received.append(message)

    return Behaviors.receive(receive)


def counter(total: int = 0) -> Behavior[Any]:
    """An actor that adds numbers, replies with the sum to `Get`, and raises the error of `Fail`."""

    def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
        match message:
            case Get(reply_to):
                reply_to.tell(total)
                return Behaviors.same()
            case Fail(error):
                raise error
            case _:
                return counter(total + message)

    return Behaviors.receive(receive)


def async_counter(total: int = 0) -> Behavior[Any]:
    """`counter` with a coroutine handler that has a checkpoint in every message."""

    async def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
        await anyio.lowlevel.checkpoint()
        match message:
            case Get(reply_to):
                reply_to.tell(total)
                return Behaviors.same()
            case Fail(error):
                raise error
            case _:
                return async_counter(total + message)

    return Behaviors.receive(receive)


class Gated:
    """An actor that starts to handle a message, and then waits until the test sets `gate`."""

    def __init__(self) -> None:
        self.started = anyio.Event()
        self.gate = anyio.Event()
        self.handled = list[Any]()

    @property
    def behavior(self) -> Behavior[Any]:
        """The behaviour to spawn."""
        return Behaviors.receive(self._receive)

    async def _receive(self, ctx: Ctx, message: Any) -> None:
        self.started.set()
        await self.gate.wait()
        self.handled.append(message)
        if isinstance(message, Get):
            message.reply_to.tell(message.tag)


def hung() -> Behavior[Any]:
    """An actor that never finishes its first message."""

    async def receive(ctx: Ctx, message: Any) -> None:
        await anyio.sleep_forever()

    return Behaviors.receive(receive)


def silent() -> Behavior[Any]:
    """An actor that handles every message and never replies."""
    return Behaviors.receive(lambda ctx, message: None)


def assert_no_message_lost(system: ActorSystem) -> None:
    """Assert that every message was handled, is queued or became a dead letter (L4)."""
    counts = message_counts(system)
    assert counts.sent == counts.handled + counts.dead + counts.queued, counts


def assert_nothing_is_left(system: ActorSystem) -> None:
    """Assert that a system has no actors, queued messages or open asks, and has lost no message."""
    report = system.report()
    assert (report.actors, message_counts(system).queued, report.open_asks) == (0, 0, 0)
    assert_no_message_lost(system)
