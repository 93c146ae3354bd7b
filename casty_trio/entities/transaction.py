"""One run of a method: everything that it has changed and sent so far, and that is stored together if it returns."""

from __future__ import annotations

import inspect
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any, Final

from casty_trio.actors.keyed_asks import KEY_LIFETIME, AskKey
from casty_trio.errors import UsageError
from casty_trio.held_calls import HeldCall


class Transaction:
    """One run of a method.

    Parameters:
        instance: the object of the program.
        state: its state before the method.
        call_id: identifies the call; the same if the method runs again.
        has_key: whether the call has an idempotency key, so that it may run again for a day.
        position: the position of the stored message that has caused the call, directly or not; 0 for none.

    Attributes:
        has_used_state: whether the method has read or set the state. Otherwise, the state cannot have changed.
        events: the emitted events, encoded.
        held: the sends and timers, which wait for the commit.
        deletes: whether the method has called ``ctx.delete()``.
        is_open: whether the method still runs.
    """

    __slots__ = (
        "_counts",
        "_has_key",
        "_nested",
        "call_id",
        "deletes",
        "events",
        "has_used_state",
        "held",
        "instance",
        "is_open",
        "position",
        "state",
    )

    def __init__(self, instance: object, state: Any, call_id: str, *, has_key: bool, position: int) -> None:
        self.instance: object = instance
        self.state: Any = state
        self.call_id: str = call_id
        self.has_used_state: bool = False
        self.events: list[bytes] = []
        self.held: list[HeldCall] = []
        self.deletes: bool = False
        self.is_open: bool = True
        self._has_key = has_key
        self.position: int = position
        self._counts: dict[tuple[str, str, str], int] = {}
        self._nested: list[Any] = []  # coroutines

    def nested_key(self, type_name: str, entity_id: str, method: str, fingerprint: bytes) -> AskKey:
        """The key of the next awaited call of another entity. A second run of this method gets the same keys.

        Each target and method has its own count, so calls of different entities may begin in any order.
        """
        target = type_name, entity_id, method
        self._counts[target] = count = self._counts.get(target, 0) + 1
        keep = KEY_LIFETIME if self._has_key else 0
        return AskKey(f"{method}#{count}#{self.call_id}", fingerprint, keep, self.position)

    def add_nested(self, call: Coroutine[Any, Any, Any]) -> None:
        """Note a call of another entity for `check_awaited`."""
        self._nested.append(call)

    def check_awaited(self) -> None:
        """Raise a `UsageError` if the method has created a call of another entity, and has not awaited it."""
        forgotten = [call for call in self._nested if inspect.getcoroutinestate(call) == inspect.CORO_CREATED]
        for call in forgotten:
            call.close()
        if forgotten:
            raise UsageError(
                f"{forgotten[0].__qualname__}(...) was never awaited: await the call, or pass the method and its arguments "
                "to self.ctx.tell"
            )


current_transaction: Final[ContextVar[Transaction | None]] = ContextVar("casty_trio.transaction", default=None)
"""The transaction of the running method. Tasks and threads that the method starts inherit it, and may outlive it."""


def transaction_of(instance: object, member: str) -> Transaction:
    """The open transaction of an entity.

    Raises:
        UsageError: the caller is not a part of a method of this entity. The text names ``member``.
    """
    transaction = current_transaction.get()
    if transaction is not None and transaction.instance is instance and transaction.is_open:
        return transaction
    name = type(instance).__name__
    if transaction is not None and transaction.instance is instance:
        raise UsageError(
            f"a task uses {member} of {name} after its method has ended, so nothing would be stored: await the task in the "
            "method, or let it call a method of the entity through self.ctx.entity(...)"
        )
    raise UsageError(
        f"{member} of {name} exists only in a method that was called through system.entity({name}, id), and not in __init__"
    )
