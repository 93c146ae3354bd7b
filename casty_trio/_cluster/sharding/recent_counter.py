"""Counts repeated failures or moves by key, for delays that grow with each repetition."""

import math


class RecentCounter[K: (int, str)]:
    """Counts repeated events by key, and starts again from one when an event has not happened for some time.

    Parameters:
        forgiven_after: seconds without an event after which its count starts again.
    """

    def __init__(self, forgiven_after: float) -> None:
        self._forgiven_after = forgiven_after
        self._found: dict[K, tuple[int, float]] = {}

    def happened(self, now: float, key: K) -> int:
        """Count an occurrence of ``key`` at the time ``now``, and return its new count.

        The count starts again at 1 if ``key`` has not occurred for ``forgiven_after`` seconds.
        """
        times, last = self.of(key)
        times = times + 1 if now - last < self._forgiven_after else 1
        self._found[key] = times, now
        return times

    def of(self, key: K) -> tuple[int, float]:
        """Return the count of ``key`` and the time of its last occurrence; 0 and minus infinity if it has not occurred."""
        return self._found.get(key, (0, -math.inf))

    def forget(self, key: K) -> None:
        self._found.pop(key, None)

    def clear(self) -> None:
        self._found.clear()
