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
    from casty_trio.actors.meters import Meters
    from casty_trio.actors.spans import Tracer
    from casty_trio.env import Env
    from casty_trio.event_loop import EventLoop
    from casty_trio.logs import PrefixedLog, RepeatLog
    from casty_trio.model.address import ActorAddress
    from casty_trio.model.behavior import Durable, Instruction, TaskBehavior
    from casty_trio.model.context import Behavior, System
    from casty_trio.model.deadlines import Expiring, ScheduledCall
    from casty_trio.model.events import Event
    from casty_trio.model.projection import Projection, ProjectionStatus
    from casty_trio.model.ref import ActorRef
    from casty_trio.settings import ActorSettings, Settings


class RunnerView(Protocol):
    """The part of `Runner` that reports about an actor use."""

    time_limit: float

    def method_of(self, message: object) -> str: ...


class DurableActorView(Protocol):
    """The part of `DurableActor` that its cell uses."""

    key: tuple[str, str]

    @property
    def runner(self) -> RunnerView: ...

    @property
    def is_storing(self) -> bool: ...
    def holds_reply(self, slot: Any) -> bool: ...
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
    @property
    def unstored(self) -> int: ...
    def begin(self, ref: Any, behavior: Durable[Any]) -> Coroutine[Any, Any, Behavior[Any]]: ...
    def check_not_stored(self, cell: Any) -> Coroutine[Any, Any, None]: ...
    def open(self) -> AbstractAsyncContextManager[None]: ...
    def take_messages(self, ref: Any) -> Awaitable[None] | None: ...
    def search_messages(self) -> None: ...
    def check_claims(self) -> None: ...
    def abandon(self, hosted: Any) -> None: ...
    def read_events(self, types: tuple[type, ...], tag: str | None, after: int, follow: bool) -> AsyncIterator[Any]: ...
    def read_history(self, kind: str, entity_id: str, after: int, seen: int | None) -> Coroutine[Any, Any, Any]: ...
    def retain_events(self, shard_type: str, seconds: float) -> None: ...
    def find(self, query: Any) -> Coroutine[Any, Any, Any]: ...
    def fill_index(self, kind: str, fields: list[str], values_of: Callable[[bytes], Any]) -> None: ...
    def projection_actor(self, name: str | None, projection: Projection) -> Behavior[Any]: ...
    def projections(self) -> Coroutine[Any, Any, tuple[ProjectionStatus, ...]]: ...
    def reset_projection(self, name: str, force: bool) -> Coroutine[Any, Any, None]: ...


class RuntimeView(Protocol):
    """The settings, clock, log and services that a system offers to its actors, refs and asks; see `ActorRuntime`."""

    all_settings: Settings
    clustered: bool
    delays: Any  # the `Delays`
    persistence: PersistenceView | None
    env: Env
    gate: HandlerGate | None
    high_water_mask: int
    log: PrefixedLog
    loop: EventLoop
    meters: Meters
    name: str
    node_id: str
    recent_problems: Any  # the `RecentProblems`
    repeat_log: RepeatLog
    services: Any  # the `LocalReceptionist`
    settings: ActorSettings
    slow_actors: Any  # the `SlowActors`
    system: System
    thread: int
    tracer: Tracer | None
    uid: int

    @property
    def clock(self) -> Callable[[], float]: ...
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
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, Any]: ...
    def begin_durable(self, ref: ActorRef[Any], behavior: Durable[Any]) -> Awaitable[Behavior[Any]]: ...
    def run_task_behavior(self, cell: Any, behavior: TaskBehavior[Any]) -> Awaitable[Instruction | None]: ...
    def offer_services(self, ref: Any, behavior: Behavior[Any], keys: Any) -> None: ...
    def number_ask(self, slot: Any) -> int: ...
    def watch_deadline(self, entry: Expiring) -> None: ...
    def call_later(self, delay: float, call: Callable[[], object]) -> ScheduledCall: ...
    def address_of(self, path: str, incarnation: int) -> ActorAddress: ...
    def next_incarnation(self) -> int: ...
    def publish(self, event_type: Callable[..., Event], *fields: object) -> None: ...
    def report_cancelled_work(self, path: str, work: str, setting: str) -> None: ...
    def retire(self, sent: int, handled: int) -> None: ...
    def dead_letter(
        self, message: object, recipient: ActorRef[Any], reason: str, *, sent: bool = False, late: bool = False
    ) -> None: ...
