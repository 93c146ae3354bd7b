"""The state of one durable actor."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, TypeAlias, cast

from casty_trio.durable.changes import Change
from casty_trio.durable.snapshot_cache import encode_snapshot, is_outdated, origin_of
from casty_trio.errors import (
    DecodeError,
    EncodeError,
    UsageError,
)
from casty_trio.held_calls import (
    HeldCall,
    drop_calls,
    start_holding,
    stop_holding,
)
from casty_trio.model.behavior import (
    ASYNC_HANDLER,
    DELETED,
    ERASED,
    SAME,
    STOPPED,
    UNHANDLED,
    Durable,
    DurableMethods,
    MethodResult,
    MethodRunner,
    Persisted,
)
from casty_trio.model.context import Behavior
from casty_trio.serialization.encoding_errors import name_of
from casty_trio.serialization.pydantic_models import generic_origin
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.serialization.type_inspection import is_data, runtime_class
from casty_trio.stores.state_store import (
    LAST_POSITION,
    NO_MESSAGES,
    UNCHANGED,
    check_key,
)

KEPT_EVENTS: Final = 64 * 1024
"""Bytes of events that are kept in memory beside an encoded state; more if the state is larger."""

Handled: TypeAlias = tuple[Change | None, Behavior[Any], list[HeldCall]]
"""The change that a message has caused, the instruction for the runtime, and the calls that wait for the commit."""


class DurableState:
    """The state of one durable actor. It is also kept in encoded form, because a failed handler may have changed the object.

    Parameters:
        path: path of the actor, for errors.
        behavior: the durable behaviour.
        codec: encodes states and events.
        on_snapshot_failed: called with the path and the reason if a snapshot is left out.

    Attributes:
        value: the state after the last message, as a later start would read it.
        runner: runs the methods of an entity; None for other behaviours.
    """

    def __init__(
        self, path: str, behavior: Durable[Any], codec: StateCodec, on_snapshot_failed: Callable[[str, str], None]
    ) -> None:
        codec.declare(*behavior.stored_types())
        self.value: Any = None
        self._path = path
        self._behavior = behavior
        self.runner: MethodRunner | None = behavior.runner if isinstance(behavior, DurableMethods) else None
        self._accepted: set[type] = set()  # other classes than that of the initial state, see `_is_accepted`
        self._codec = codec
        self._encoded: bytes | None = None  # None stands for the initial state
        self._events: list[bytes] = []  # the events after the encoded state
        self._event_bytes = 0
        self._snapshot_revision = 0
        self._failed_snapshot = 0  # the revision at which the last snapshot was left out
        self._on_snapshot_failed = on_snapshot_failed

    @property
    def is_event_sourced(self) -> bool:
        """Whether the state is computed from events."""
        return self._behavior.on_event is not None

    def load(self, encoded: bytes | None, revision: int) -> None:
        """Begin with a stored state, or with the initial one. `replay` adds the later events of event-sourced actors.

        Raises:
            EncodeError: the initial state cannot be stored.
            DecodeError: the stored state cannot be read, or the handler does not accept its class.
        """
        self._keep(encoded, revision)
        expected = self._behavior.state_type if isinstance(self._behavior, DurableMethods) else None
        state = self._initial_state() if encoded is None else self._codec.decode(encoded, expected)
        if not self._is_accepted(state):
            raise DecodeError(
                f"the annotation of the handler does not allow the class of the stored state, {name_of(type(state))}: "
                "allow both classes, and convert the state in the handler"
            )
        self.value = state

    def encoded(self) -> bytes | None:
        """The state after the last message, without the changes of a running method; None if it cannot be encoded."""
        if self._encoded is not None and not self._events:
            return self._encoded
        try:
            return self._codec.encode(self.value if self.is_event_sourced else self._behavior.initial_state, check=False)
        except EncodeError:
            return None

    def is_outdated(self, encoded: bytes | None) -> bool:
        """Whether a stored state is a snapshot that has to be built again."""
        return is_outdated(self._codec, self._behavior, encoded)

    def renew_snapshot(self, revision: int) -> Change | None:
        """Return the change that stores the present state as a snapshot; None if it cannot be stored."""
        change = Change(revision)
        self.value = self._add_snapshot(change, self.value)
        if change.state is None:
            return None
        self._keep(change.state, revision)
        return change

    def replay(self, event: bytes) -> None:
        """Apply a stored event to the state."""
        self.value = self._apply(self.value, self._codec.decode(event))
        self._add_events((event,))

    def restart(self, behavior: Durable[Any] | None = None) -> None:
        """Decode the newest state again, after a failure."""
        if behavior is not None:
            self._behavior = behavior
            self._accepted.clear()
        events, encoded = self._events, self._encoded
        self.load(encoded, self._snapshot_revision)
        for event in events:
            self.replay(event)

    def handle(
        self, ctx: Any, message: Any, revision: int, add_to_change: Callable[[Change | None, list[HeldCall]], Change | None]
    ) -> Handled:
        """Handle a message.

        Parameters:
            ctx: context of the actor.
            message: the message.
            revision: revision of the present state.
            add_to_change: adds the messages and timers of the handler to its change. If it fails, the handler has failed.

        Raises:
            UsageError: the handler has returned neither a state nor an instruction.
            EncodeError: the new state or an event cannot be stored.
            Exception: an exception of the handler or of ``add_to_change``. After any exception, the state is the former one.
        """
        calls = start_holding()
        try:
            result = self._behavior.on_command(ctx, self.value, message)
            value, change = self.value, None
            if result is SAME or result is STOPPED or result is UNHANDLED:
                pass  # this case comes first, so that reads are fast
            elif isinstance(result, Persisted):
                persisted: Persisted[Any] = result  # pyright: ignore[reportUnknownVariableType] # a handler may return anything
                value, change, result = self._persist(persisted, revision)
            elif type(result) is MethodResult:
                value, change = self._change_of_method(result, revision)
                result = SAME
            else:
                value, change = self._change(result, revision + 1)
                result = SAME
            change = add_to_change(change, calls)
        except BaseException:
            drop_calls(calls)
            self.restart()
            raise
        finally:
            stop_holding()
        self.value = value
        if change is not None and change.state_revision != UNCHANGED:
            self._keep(change.state, change.revision)
        elif change is not None and change.events:
            self._add_events(change.events)
        return change, result, calls

    def _change(self, result: Any, revision: int) -> tuple[Any, Change | None]:
        """The state that the handler has returned, and the change that stores it; None if the state is the former one."""
        if result is DELETED or result is ERASED:
            erases_until = LAST_POSITION if result is ERASED else 0
            return self._initial_state(), Change(revision, None, revision, erases_until=erases_until)
        if not self._is_state(result):
            raise self._refuse(result)
        self._check_class(result)
        encoded, state = self._codec.encode_with_copy(result)
        return state, None if encoded == self._encoded else Change(revision, encoded, revision)

    def _change_of_method(self, result: MethodResult, revision: int) -> tuple[Any, Change | None]:
        """Like `_change`, for an entity with methods. Events are stored together with the state, so none is replayed."""
        if result.is_discarded:
            self.restart()
            return self.value, None
        revision += max(1, len(result.events))
        if result.deletes:
            return self._initial_state(), Change(revision, None, revision, erases_until=NO_MESSAGES)
        self._check_class(result.state)
        encoded, state = self._codec.encode_with_copy(result.state)
        if not result.events and encoded == (self._encoded or self._codec.encode(self._initial_state(), check=False)):
            return state, None
        index = () if self.runner is None else self.runner.index_of(state)
        return state, Change(revision, encoded, revision, result.events, ((),) * len(result.events), index=index)

    def _is_state(self, result: object) -> bool:
        if self.is_event_sourced or result is None:
            return False
        return type(result) is type(self.value) or not (isinstance(result, Behavior) or inspect.isawaitable(result))

    def _persist(self, result: Persisted[Any], revision: int) -> tuple[Any, Change | None, Behavior[Any]]:
        """The state after the events of the handler, their change, and the instruction for the runtime."""
        if not self.is_event_sourced:
            raise UsageError(f"{self._path}: Behaviors.persisted(...) belongs to Behaviors.event_sourced")
        then = SAME if result.then is None else result.then
        if then is not SAME and then is not STOPPED:
            raise UsageError(f"{self._path}: after persisted(...) comes Behaviors.same() or stopped(), not {then!r}")
        if not result.events:
            if result.reply is not None:
                result.reply()
            return self.value, None, then
        state = self.value
        encoded, copies = zip(*map(self._codec.encode_with_copy, result.events), strict=True)
        for event in copies:  # a replay must lead to the same state
            state = self._apply(state, event)
        tags = tuple(map(self._tags, result.events))
        if result.reply is not None:
            result.reply()  # what it sends waits for the commit
        change = Change(revision + len(encoded), events=encoded, tags=tags)
        policy = self._behavior.snapshot_policy
        if policy is not None and change.revision - max(self._snapshot_revision, self._failed_snapshot) >= policy.n_events:
            state = self._add_snapshot(change, state)
        return state, change, then

    def _add_snapshot(self, change: Change, state: Any) -> Any:
        """Add a snapshot to a change if possible. Returns the state as a later start reads it."""
        try:
            change.state, state = self._encode_snapshot(state)
        except EncodeError as error:
            self._failed_snapshot = change.revision
            self._on_snapshot_failed(self._path, str(error))
        else:
            change.state_revision, change.has_snapshot = change.revision, True
        return state

    def _encode_snapshot(self, state: Any) -> tuple[bytes, Any]:
        self._check_class(state)
        return encode_snapshot(self._codec, self._behavior, state, origin_of(self._encoded, self._snapshot_revision))

    def _apply(self, state: Any, event: Any) -> Any:
        """Return the state after an event."""
        on_event = self._behavior.on_event
        assert on_event is not None
        state = on_event(state, event)
        if state is None:
            raise UsageError(f"{self._path}: on_event returned None for {event!r:.200}: return the new state")
        return state

    def _check_class(self, state: Any) -> None:
        """Raise an `EncodeError` if the actor could not start with a new state."""
        if not self._is_accepted(state):
            raise EncodeError(f"the annotation of the handler does not allow a state of the class {name_of(type(state))}")

    def _is_accepted(self, state: Any) -> bool:
        """Whether the annotation of the handler allows the class of a state. Only data classes are checked."""
        cls = type(cast("object", state))
        if cls is not type(self._behavior.initial_state) and cls not in self._accepted:
            types = self._behavior.state_types()
            allowed = [generic_origin(runtime_class(each)) for each in types if each is not type(None)]
            if allowed and all(map(is_data, allowed)) and not isinstance(state, tuple(allowed)):
                return False
            self._accepted.add(cls)  # reading the annotation again for each change would take long
        return True

    def _tags(self, event: Any) -> tuple[str, ...]:
        """The tags of a new event."""
        if self._behavior.tags is None:
            return ()
        tags: object = self._behavior.tags(event)
        if isinstance(tags, str) or not isinstance(tags, Iterable):
            raise UsageError(f"{self._path}: tags returned {tags!r:.200} for {event!r:.200}: return a list of tags")
        found: tuple[str, ...] = tuple(tags)
        for tag in found:
            check_key(self._path, "the tag", tag)
        return found

    def _refuse(self, result: Any) -> UsageError:
        """The error for a handler that has returned neither a state nor an instruction."""
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            return UsageError(f"{self._path}: {ASYNC_HANDLER}")
        if self.is_event_sourced:
            return UsageError(
                f"{self._path}: an event-sourced handler returned {result!r}: return Behaviors.persisted([event]), or "
                "Behaviors.same()"
            )
        return UsageError(f"{self._path}: a durable handler returned {result!r}: return the new state, or Behaviors.same()")

    def _initial_state(self) -> Any:
        """A new copy of the initial state, because handlers may change the object."""
        state = self._behavior.initial_state
        try:
            return self._codec.encode_with_copy(state)[1]
        except EncodeError:
            if self.is_event_sourced:  # only its events are stored
                return state
            raise

    def _keep(self, encoded: bytes | None, snapshot_revision: int) -> None:
        """Keep an encoded state for `restart`, instead of the one before and its events."""
        self._encoded = encoded
        self._snapshot_revision = snapshot_revision
        self._events = []
        self._event_bytes = 0

    def _add_events(self, events: tuple[bytes, ...]) -> None:
        """Keep events for `restart`. If they take more memory than the state, keep the state instead."""
        self._events += events
        self._event_bytes += sum(map(len, events))
        if self._event_bytes > max(KEPT_EVENTS, 4 * len(self._encoded or b"")):
            self._event_bytes = 0
            with suppress(EncodeError):  # the state of an event-sourced actor may contain anything
                self._keep(self._encode_snapshot(self.value)[0], self._snapshot_revision)
