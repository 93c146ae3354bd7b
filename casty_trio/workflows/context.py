"""``self.ctx`` of a workflow."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload
from uuid import UUID  # noqa: TID251 - the type, not a source of ids

from casty_trio.durable.event_classes import EventClasses
from casty_trio.entities.context import seconds_until
from casty_trio.entities.entity import Entity
from casty_trio.errors import DecodeError, SettingsError
from casty_trio.model.context import System
from casty_trio.model.message_types import union_members
from casty_trio.model.workflow import WorkflowHandle, WorkflowShape
from casty_trio.serialization.state_codec import decode_row
from casty_trio.validation import check_awaitable
from casty_trio.workflows.journal import Request
from casty_trio.workflows.replay import Replay, current_step
from casty_trio.workflows.steps import StepCall
from casty_trio.workflows.workflow import StepMethod

A = TypeVar("A")
E = TypeVar("E", bound=Entity[Any])
R = TypeVar("R")
T = TypeVar("T")
U = TypeVar("U")
V = TypeVar("V")

ONLY_IN_ENTITIES: Final = {
    "tell": "await the call, as in await self.ctx.entity(Account, id).deposit(30); in run, it takes effect exactly once",
    "schedule": "wait with await self.ctx.sleep(...) in run",
    "emit": "call an entity that emits the event, or publish to a topic in a step",
    "find": "use self.ctx.system.find in a step",
    "history": "use self.ctx.system.history in a step",
}
"""Members of the context of an entity, and their replacements in a workflow."""


class WorkflowContext:
    """The id of a workflow, and its stored operations; the value of ``self.ctx``.

    `sleep`, `receive` and `gather` belong to ``run``; `call_id` belongs to steps. A mistake in their use pauses
    the workflow with a reason that says what to do.
    """

    __slots__ = ("_actor", "_env", "_instance", "_replay")

    def __init__(self, instance: object, replay: Replay) -> None:
        self._instance = instance
        self._replay = replay
        self._actor = replay.journal.cell.context
        self._env = replay.journal.cell.runtime.env

    if not TYPE_CHECKING:  # type checkers would accept every name

        def __getattr__(self, name: str) -> object:
            if name in ONLY_IN_ENTITIES:
                self._replay.refuse(f"only entities have self.ctx.{name}: {ONLY_IN_ENTITIES[name]}")
            return object.__getattribute__(self, name)

    @property
    def id(self) -> str:
        """The id of this workflow."""
        return self._actor.entity.entity_id

    @property
    def call_id(self) -> str:
        """The id of the running step. It is the same in each attempt: pass it to other services as their key."""
        step = current_step.get()
        if step is None:
            self._replay.refuse("run uses self.ctx.call_id, which belongs to a step: use self.ctx.id or self.ctx.uuid()")
        return step[1]

    @property
    def system(self) -> System:
        """The node on which the workflow runs, for example for ``system.pubsub.publish`` or ``system.history`` in a step."""
        return self._actor.system

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger that adds the type and the id of the workflow. Each replay repeats the lines of ``run``."""
        return self._actor.log

    def now(self) -> datetime:
        """Return the present time in UTC. In ``run``, each replay gets the same time."""
        return datetime.fromtimestamp(self._replay.stored_value("now", self._env.wall_time, float), UTC)

    def random(self) -> float:
        """Return a random number from 0 to less than 1. In ``run``, each replay gets the same one. It is no secret."""
        return self._replay.stored_value("random", self._env.rng.random, float)

    def uuid(self) -> UUID:
        """Return a random UUID. In ``run``, each replay gets the same one."""
        return UUID(bytes=self._replay.stored_value("uuid", lambda: self._env.token(16), bytes), version=4)

    def entity(self, cls: type[E], id: str, /) -> E:  # noqa: A002 - the usual name
        """Return a proxy for an entity.

        In ``run``, a call and its reply are stored messages: it takes effect exactly once, and has no time limit. In a step,
        it is an ordinary call, and for a day each later attempt gets its first result.

        Examples:
            >>> await self.ctx.entity(Stock, "tea").reserve(3)
        """
        return self.system.entity(cls, id)

    def workflow(self, cls: type[WorkflowShape[A, R]], id: str, /) -> WorkflowHandle[A, R]:  # noqa: A002 - the usual name
        """Return the handle of another workflow. Its calls are stored like those of `entity`.

        Examples:
            >>> shipment = self.ctx.workflow(Shipment, f"{self.ctx.id}/shipment")
            >>> await shipment.start(order)
            >>> await shipment.result()
        """
        return self.system.workflow(cls, id)

    def sleep(self, time: float | timedelta | datetime, /) -> Coroutine[None, None, None]:
        """Wait with a stored timer. The workflow needs no memory meanwhile.

        Parameters:
            time: seconds, a `timedelta`, or a point in time with a time zone.

        Raises:
            WorkflowCancelled: the workflow is cancelled.

        Examples:
            >>> await self.ctx.sleep(timedelta(days=3))
        """
        self._replay.branch("self.ctx.sleep")
        return self._replay.expect_await("self.ctx.sleep", self._sleep(time))

    async def _sleep(self, time: float | timedelta | datetime) -> None:
        replay = self._replay
        branch = replay.branch("self.ctx.sleep")
        with replay.checking():
            delay = self._seconds_until("the time of sleep", time)
        await replay.perform(branch, Request(replay.operation(branch.next_key("sleep"), "sleep", "sleep"), True, delay))

    @overload
    async def receive(self, cls: type[T], /) -> T: ...
    @overload
    async def receive(self, cls: type[T], /, *, timeout: float | timedelta | datetime | None) -> T | None: ...
    @overload
    async def receive(self, cls: type[T], other: type[U], /) -> T | U: ...
    @overload
    async def receive(
        self, cls: type[T], other: type[U], /, *, timeout: float | timedelta | datetime | None
    ) -> T | U | None: ...
    @overload
    async def receive(
        self, cls: type, other: type, third: type, /, *more: type, timeout: float | timedelta | datetime | None = None
    ) -> Any: ...
    async def receive(self, *classes: type, timeout: float | timedelta | datetime | None = None) -> Any:
        """Return the oldest message of some classes that was sent to this workflow, or wait for one.

        Parameters:
            classes: the classes of the message, or their base class. Other messages are kept.
            timeout: seconds, a `timedelta`, or a point in time with a time zone. After that, the result is None.

        Raises:
            WorkflowCancelled: the workflow is cancelled.

        Examples:
            >>> answer = await self.ctx.receive(Approval, Rejection, timeout=timedelta(days=1))
        """
        replay, codec = self._replay, self._replay.gateway.codec
        branch = replay.branch("self.ctx.receive")
        with replay.checking():
            types = _message_classes(classes)
            selected = EventClasses(codec, types)
            delay = math.inf if timeout is None or timeout == math.inf else self._seconds_until("timeout", timeout)
        name = "receive " + " or ".join(each.__name__ for each in types)

        def decode(stored: bytes) -> Any:
            if not selected.selects(stored_name := decode_row(stored)[0]):
                raise DecodeError(f"this place has received a {stored_name} before; receives are found by their count")
            return codec.decode(stored)

        request = Request(replay.operation(branch.next_key("receive"), "receive", name), True, delay, selected)
        entry = await replay.perform(branch, request)
        return None if entry.outcome == "timeout" else replay.decode(f"the message of {name}", decode, entry)

    @overload
    async def gather(self, first: Awaitable[T], second: Awaitable[U], /) -> tuple[T, U]: ...
    @overload
    async def gather(self, first: Awaitable[T], second: Awaitable[U], third: Awaitable[V], /) -> tuple[T, U, V]: ...
    @overload
    async def gather(self, *awaitables: Awaitable[T]) -> tuple[T, ...]: ...
    async def gather(self, *awaitables: Awaitable[Any]) -> tuple[Any, ...]:
        """Await steps, calls or async methods side by side, and return their results in the order of the arguments.

        Each argument is a branch that counts its steps on its own, so the order of their tasks does not matter.

        Raises:
            Exception: when all have ended, the first failure in the order of the arguments. A bug comes before the others,
                and then `WorkflowCancelled`.

        Examples:
            >>> flight, hotel = await self.ctx.gather(self.book_flight(trip), self.book_hotel(trip))
        """
        with self._replay.checking():
            for each in awaitables:
                check_awaitable("each argument of self.ctx.gather", each)
        return await self._replay.gather(awaitables)

    def _seconds_until(self, what: str, time: float | timedelta | datetime) -> float:
        """A negative `timedelta` is no mistake: ``deadline - self.ctx.now()`` becomes one after an outage."""
        return seconds_until(what, max(time, timedelta()) if isinstance(time, timedelta) else time, self._env.wall_time())

    def _call_step(self, step: StepMethod, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        replay = self._replay
        title = replay.type.steps[step].title
        replay.branch(title)
        with replay.checking():
            call = StepCall(replay, self._instance, step, args, kwargs)
        return replay.expect_await(title, call.result())


def _message_classes(arguments: tuple[object, ...]) -> tuple[type, ...]:
    """The classes that the arguments of `WorkflowContext.receive` name."""
    with suppress(TypeError):  # a message in place of its class may not be hashable
        members = tuple(member for each in arguments for member in union_members(each))
        if members and all(isinstance(each, type) for each in members):
            return members
    raise SettingsError(f"self.ctx.receive needs the class of the message, as in receive(Approval, timeout=60): {arguments}")
