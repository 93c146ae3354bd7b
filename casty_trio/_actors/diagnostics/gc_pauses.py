"""Measures the full collections of Python's garbage collector, so that a warning about a blocked node can name them."""

from __future__ import annotations

import gc
import math
from collections import deque
from collections.abc import Callable
from typing import Final

from casty_trio._base.env import real_time

OLDEST_GENERATION: Final = 2
"""A collection of this generation visits all objects, and stops all threads meanwhile."""

MAX_RECORDED: Final = 16
"""The number of recorded collections. Full collections are rare, so one pause of the node contains only a few."""


class GcPauses:
    """The times of the last full garbage collections in this process.

    Parameters:
        count_actors: returns the number of running actors. The thread of the watchdog calls it, too.
    """

    def __init__(self, count_actors: Callable[[], int]) -> None:
        self._count_actors = count_actors
        self._collections: deque[tuple[float, float]] = deque(maxlen=MAX_RECORDED)  # start and end; infinity while it runs

    def start(self) -> None:
        """Record the collections until `stop` is called."""
        gc.callbacks.append(self._on_collection)

    def stop(self) -> None:
        if self._on_collection in gc.callbacks:
            gc.callbacks.remove(self._on_collection)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != OLDEST_GENERATION:
            return
        if phase == "start":
            self._collections.append((real_time(), math.inf))
        elif self._collections:  # else the recording has started during this collection
            self._collections[-1] = self._collections[-1][0], real_time()

    def explain(self, seconds: float) -> str | None:
        """Return the cause and the remedy for a pause that has lasted ``seconds`` until now, if collections caused it.

        They count as its cause if they have taken at least half of that time. Otherwise, the result is None.
        """
        now = real_time()
        pause_started = now - seconds
        # The list is a copy, because a further collection may start at any time.
        recent = [(started, min(ended, now)) for started, ended in list(self._collections) if ended > pause_started]
        if sum(ended - max(started, pause_started) for started, ended in recent) < seconds / 2:
            return None

        collecting = sum(ended - started for started, ended in recent)
        return (
            f"a full garbage collection took {collecting:.1f} s, with {self._count_actors()} running actors. It visits each "
            "object, so passivate idle actors, keep fewer objects in memory, or add nodes"
        )
