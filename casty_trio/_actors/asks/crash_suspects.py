"""Ends an `idempotent` call of a sharded actor or a singleton that may be crashing one node after another (R4)."""

from collections.abc import Callable, Set as AbstractSet

from casty_trio._actors.asks.retries import MAX_CRASHES


class CrashSuspects:
    """The open calls that have lost their connection to a node. Only a node that does not come back counts as a crash."""

    def __init__(self) -> None:
        self._reachable: AbstractSet[int] = frozenset()
        self._lost_at: dict[Callable[[], None], frozenset[int]] = {}

    def on_members(self, reachable: AbstractSet[int]) -> None:
        """Record the uids of the reachable members. A crashed node is missing here before its actors start elsewhere."""
        self._reachable = reachable
        for end in list(self._lost_at):
            self._check(end)

    def add(self, end: Callable[[], None], lost_at: frozenset[int]) -> None:
        """Record all nodes that a call has lost so far. ``end`` is called as soon as too many of them are gone."""
        if lost_at:
            self._lost_at[end] = lost_at
            self._check(end)

    def remove(self, end: Callable[[], None]) -> None:
        self._lost_at.pop(end, None)

    def _check(self, end: Callable[[], None]) -> None:
        if len(self._lost_at[end] - self._reachable) >= MAX_CRASHES:
            end()
