"""Runs the handlers of `Behaviors.durable_state` and `Behaviors.event_sourced`."""

import inspect
from collections.abc import Iterable
from typing import Any

from casty_trio._actors.behaviors.behavior import (
    ASYNC_HANDLER,
    DELETED,
    ERASED,
    SAME,
    STOPPED,
    UNHANDLED,
    DurableHandler,
    Persisted,
)
from casty_trio._base.held_calls import start_holding, stop_holding
from casty_trio._base.interfaces.context import Behavior
from casty_trio._durable.engine.actor_handle import ActorHandle
from casty_trio._durable.engine.transactions.outcome import Outcome
from casty_trio._durable.engine.transactions.runner import Runner
from casty_trio._durable.engine.transactions.state import DELETED_STATE, NewState
from casty_trio._durable.engine.transactions.transaction import Transaction
from casty_trio._stores.records import LAST_POSITION
from casty_trio._stores.state_store import check_key
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio.errors import UsageError


class BehaviorRunner(Runner):
    """Calls the plain handler of one durable behaviour, and turns its result into an outcome.

    Parameters:
        behavior: the behaviour.
        actor: its actor.
        codec: encodes events.
    """

    def __init__(self, behavior: DurableHandler[Any], actor: ActorHandle, codec: StateCodec) -> None:
        self._behavior = behavior
        self._actor = actor
        self._codec = codec
        self._path = actor.path

    def run(self, transaction: Transaction) -> Outcome:
        outcome = transaction.outcome
        self._actor.watch_stash(transaction.item)

        start_holding(outcome.held)
        try:
            result = self._behavior.on_command(self._actor.context, transaction.storage.state.value, transaction.message)
            if result is SAME or result is STOPPED or result is UNHANDLED:  # this case comes first, so that reads are fast
                outcome.then = result
            elif isinstance(result, Persisted):
                self._persist(transaction, result)  # pyright: ignore[reportUnknownArgumentType] # it may contain any events
            else:
                self._change_state(transaction, result)

            outcome.is_stashed = self._actor.was_stashed(transaction.slot, transaction.item)
            return transaction.finish()
        except BaseException as failure:  # noqa: BLE001 - `MessageHandler` raises it again
            return transaction.roll_back(failure)
        finally:
            stop_holding()

    def _change_state(self, transaction: Transaction, result: object) -> None:
        """Add the ``result`` of a handler, a new state or a deletion, to the transaction.

        A state that equals the stored one is not written again.
        """
        state = transaction.storage.state
        if result is DELETED or result is ERASED:
            transaction.store_state(DELETED_STATE)
            transaction.outcome.erases_until = LAST_POSITION if result is ERASED else 0
            return
        if state.is_event_sourced or result is None or (type(result) is not type(state.value) and _is_instruction(result)):
            raise self._wrong_result(result)
        new_state = state.encode(result)
        if not state.is_stored or state.has_generated_values or state.differs(new_state.encoded):
            transaction.store_state(new_state)
        else:
            transaction.continue_with(new_state)

    def _persist(self, transaction: Transaction, result: Persisted[Any]) -> None:
        """Apply the events that a handler has returned to the state, and add them to the transaction.

        A snapshot is added, too, if one is due.
        """
        state = transaction.storage.state
        outcome = transaction.outcome
        if not state.is_event_sourced:
            raise UsageError(f"{self._path}: Behaviors.persisted(...) belongs to Behaviors.event_sourced")
        outcome.then = then = SAME if result.then is None else result.then
        if then is not SAME and then is not STOPPED:
            raise UsageError(f"{self._path}: after persisted(...) comes Behaviors.same() or stopped(), not {then!r}")

        value = state.value
        if result.events:
            outcome.events, copies = zip(*map(self._codec.encode_with_copy, result.events), strict=True)

            # The decoded copies are applied, because a replay must lead to the same state.
            for event in copies:
                value = state.apply_event(value, event)
            outcome.tags = tuple(map(self._tags, result.events))
            outcome.revision += len(result.events)

        if result.reply is not None:
            result.reply()  # its sends wait for the commit

        if result.events:
            is_due = state.is_snapshot_due(outcome.revision)
            transaction.continue_with(state.add_snapshot(outcome, value) if is_due else NewState(value))

    def _tags(self, event: object) -> tuple[str, ...]:
        if self._behavior.tags is None:
            return ()
        tags: object = self._behavior.tags(event)
        if isinstance(tags, str) or not isinstance(tags, Iterable):
            raise UsageError(f"{self._path}: tags returned {tags!r:.200} for {event!r:.200}: return a list of tags")
        found: tuple[str, ...] = tuple(tags)
        for tag in found:
            check_key(self._path, "the tag", tag)
        return found

    def _wrong_result(self, result: object) -> UsageError:
        """The error for a handler that has returned neither a state nor an allowed value such as `Behaviors.same()`."""
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            return UsageError(f"{self._path}: {ASYNC_HANDLER}")
        if self._behavior.on_event is not None:
            return UsageError(
                f"{self._path}: an event-sourced handler returned {result!r}: return Behaviors.persisted([event]), or "
                "Behaviors.same()"
            )
        return UsageError(f"{self._path}: a durable handler returned {result!r}: return the new state, or Behaviors.same()")


def _is_instruction(result: object) -> bool:
    return isinstance(result, Behavior) or inspect.isawaitable(result)
