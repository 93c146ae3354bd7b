"""The interfaces through which actors reach the layers above them: their system, and its store.

`ActorRuntime` creates the actors, and `persistence` builds on them, so this folder cannot import either. A part that needs
only a log or a function gets that, and not a `RuntimeView`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Protocol

from casty_trio.settings import ASK_TIMEOUT

if TYPE_CHECKING:
    from contextvars import Context

    from casty_trio.actors.gate import HandlerGate
    from casty_trio.env import Env
    from casty_trio.event_loop import EventLoop
    from casty_trio.logs import PrefixedLog, RepeatLog
    from casty_trio.model.address import ActorAddress
    from casty_trio.model.behavior import Durable
    from casty_trio.model.context import Behavior, System
    from casty_trio.model.deadlines import Expiring
    from casty_trio.model.events import Event
    from casty_trio.model.projection import Projection, ProjectionStatus
    from casty_trio.model.ref import ActorRef
    from casty_trio.model.statistics import StoreStatistics
    from casty_trio.settings import ActorSettings, Settings


class DurableActorView(Protocol):
    """The part of `DurableActor` that its cell uses."""

    @property
    def is_storing(self) -> bool: ...
    def has_timer(self, name: str) -> bool: ...
    def wait_stored(self) -> Coroutine[Any, Any, None]: ...


class AttemptsView(Protocol):
    """The part of `Attempts` that the watchdog uses."""

    def attempt_of(self, context: Context) -> object: ...
    def record_blocking(self, attempt: Any) -> None: ...


class PersistenceView(Protocol):
    """The part of `PersistenceService` that cells and systems use."""

    @property
    def attempts(self) -> AttemptsView: ...
    def begin(self, ref: Any, behavior: Durable[Any]) -> Coroutine[Any, Any, Behavior[Any]]: ...
    def check_not_stored(self, cell: Any) -> Coroutine[Any, Any, None]: ...
    def open(self) -> AbstractAsyncContextManager[None]: ...
    def take_messages(self, ref: Any) -> Awaitable[None] | None: ...
    def search_messages(self) -> None: ...
    def check_claims(self) -> None: ...
    def abandon(self, hosted: Any) -> None: ...
    def statistics(self) -> StoreStatistics: ...
    def read_events(self, types: tuple[type, ...], tag: str | None, after: int, follow: bool) -> AsyncIterator[Any]: ...
    def retain_events(self, shard_type: str, seconds: float) -> None: ...
    def projection_actor(self, name: str | None, projection: Projection) -> Behavior[Any]: ...
    def projections(self) -> Coroutine[Any, Any, tuple[ProjectionStatus, ...]]: ...
    def reset_projection(self, name: str, force: bool) -> Coroutine[Any, Any, None]: ...


class RuntimeView(Protocol):
    """The settings, clock, log and services that a system offers to its actors, refs and asks; see `ActorRuntime`."""

    all_settings: Settings
    clock: Callable[[], float]
    persistence: PersistenceView | None
    env: Env
    gate: HandlerGate | None
    high_water_mask: int
    log: PrefixedLog
    loop: EventLoop
    name: str
    repeat_log: RepeatLog
    services: Any  # the `LocalReceptionist`
    settings: ActorSettings
    slow_actors: Any  # the `SlowActors`
    system: System
    thread: int

    @property
    def running(self) -> bool: ...
    def check_thread(self) -> None: ...
    def check_loop(self) -> None: ...

    def ask(
        self,
        ref: ActorRef[Any],
        msg_factory: Callable[[ActorRef[Any]], Any],
        timeout: float = ASK_TIMEOUT,
        watch: bool = False,
    ) -> Coroutine[Any, Any, Any]: ...
    def begin_durable(self, ref: ActorRef[Any], behavior: Durable[Any]) -> Awaitable[Behavior[Any]]: ...
    def offer_services(self, ref: Any, behavior: Behavior[Any], keys: Any) -> None: ...
    def number_ask(self, slot: Any) -> int: ...
    def watch_deadline(self, entry: Expiring) -> None: ...
    def address_of(self, path: str, incarnation: int) -> ActorAddress: ...
    def next_incarnation(self) -> int: ...
    def publish(self, event_type: Callable[..., Event], *fields: object) -> None: ...
    def report_cancelled_work(self, path: str, work: str, setting: str) -> None: ...
    def retire(self, sent: int, handled: int) -> None: ...
    def dead_letter(
        self, message: object, recipient: ActorRef[Any], reason: str, *, sent: bool = False, late: bool = False
    ) -> None: ...
