"""The invariant about the `kept` values of a type."""

from __future__ import annotations

from collections import defaultdict
from math import inf
from typing import Any, Final

import msgspec
import trio

from casty_trio._wire.serialization.stored.state_codec import decode_row
from tests.helpers.fault_plans.observer import Invariant
from tests.sim.options.actor_type import ActorType
from tests.sim.options.state_invariants import Numbers, starts_with
from tests.sim.store_server import StoreServer

SAVE_TIME: Final = 1.0
"""Seconds for a commit, if nothing disturbs the store."""

EXPIRY_TIME: Final = 120.0
"""Seconds within which all values have left the store after the faults. A full search for due timers takes a minute."""


class KeptValues(Invariant):
    """A value only grows in the store, a planned stop loses none of it, and it is stored soon after each change.

    Each call appends a number to the value of its actor. So a stored value that does not continue the previous one comes
    from a replaced owner, unless the previous one has expired.
    """

    name = "D17, D18 kept values"

    def __init__(self, actor_type: ActorType, server: StoreServer, *, has_faults: bool) -> None:
        options = actor_type.options
        self._type = actor_type
        self._server = server
        self._stored = defaultdict[str, Numbers](tuple)
        self._in_memory = defaultdict[str, Numbers](tuple)  # after the last change by any instance
        self._added_at: dict[int, float] = {}
        self._idle_since = defaultdict[str, float](float)

        # Otherwise, a crash, a restart or a handler that outlasts a leave may lose the changes since the last save.
        self._is_lossless = not (has_faults or options.slow_handlers or (options.fails and options.strategy))

    def on_store_changed(self) -> None:
        if not self._type.options.kept:
            return

        # A singleton has no kind, and its name as its id.
        query = (
            f"SELECT iif(kind = '', '', id), state FROM casty_entity WHERE '{self._type.name}' = iif(kind = '', id, kind)"
        )
        rows: list[Any] = self._server.select(query)
        for entity_id, state in rows:
            numbers = () if state is None else tuple(msgspec.msgpack.decode(decode_row(state)[2]).get("numbers", ()))
            before, self._stored[entity_id] = self._stored[entity_id], numbers
            self._type.count_effect("kept", "save_every", when=numbers != before)
            if starts_with(numbers, before):
                continue
            if not self._may_have_expired(before):
                self.fail(f"{self._type.name} {entity_id} has overwritten {before} with {numbers}")
            self._type.count_effect("expire_after")

    def _may_have_expired(self, numbers: Numbers) -> bool:
        # The clocks of nodes drift.
        return trio.current_time() >= self._added_at[numbers[-1]] + 0.9 * self._type.options.expire_after

    def _check_complete(self, entity_id: str, numbers: Numbers) -> None:
        last = self._in_memory[entity_id]
        if self._is_lossless and numbers != last and (numbers or not self._may_have_expired(last)):
            self.fail(f"{self._type.name} {entity_id} had {last}, and now has {numbers}")

    def on_method_start(self, entity_id: str, numbers: Numbers) -> None:
        """Called with the value that a method finds."""
        self._check_complete(entity_id, numbers)

        # A crash now would lose all that is not stored. A save waits for the end of a method, so it needs some idle time.
        now = trio.current_time()
        if self._is_lossless and now > self._idle_since[entity_id] + SAVE_TIME:
            due = tuple(each for each in numbers if self._added_at[each] + self._type.options.save_every + SAVE_TIME < now)
            if not starts_with(self._stored[entity_id], due):
                self.fail(f"{self._type.name} {entity_id} has not stored {due} in time")

    def on_method_end(self, entity_id: str) -> None:
        self._idle_since[entity_id] = trio.current_time()

    def on_added(self, entity_id: str, numbers: Numbers) -> None:
        self._in_memory[entity_id] = numbers
        self._added_at[numbers[-1]] = trio.current_time()

    def on_saved(self, entity_id: str, numbers: Numbers) -> None:
        """Called when ``ctx.save`` has returned."""
        if not starts_with(self._stored[entity_id], numbers) and not self._may_have_expired(numbers):
            self.fail(f"{self._type.name} {entity_id} has saved {numbers}, but the store has {self._stored[entity_id]}")

    async def at_rest(self) -> None:
        deadline = trio.current_time() + EXPIRY_TIME
        while self._type.options.expire_after < inf and any(self._stored.values()):
            if trio.current_time() > deadline:
                self.fail(f"values of {self._type.name} have not expired: {dict(self._stored)}")
            await trio.sleep(1.0)
