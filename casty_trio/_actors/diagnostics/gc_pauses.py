"""Measures the full collections of Python's garbage collector, so that a warning about a blocked node can name them."""

import gc
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from operator import itemgetter
from typing import Final

from casty_trio._base.env import real_time

OLDEST_GENERATION: Final = 2
"""A collection of this generation visits all objects, and stops all threads meanwhile."""

MAX_SAMPLES: Final = 4_000
"""Each collection of any generation adds two samples. This number covers the time from a pause to its warning."""

type Sample = tuple[float, int]
"""The `real_time`, and the number of full collections that had ended by then."""


def sampling_callback(samples: deque[Sample]) -> Callable[..., object]:
    """Create a callback for `gc.callbacks` that appends a sample at the start and at the end of each collection.

    The callback consists only of built-in functions. Suppose a signal arrives during a collection: its handler runs in the
    next Python code. If that were the callback, Python would ignore the handler's exception, and Ctrl-C would be lost.
    """
    oldest_generation = map(itemgetter(OLDEST_GENERATION), iter(gc.get_stats, None))
    full_collections = map(itemgetter("collections"), oldest_generation)
    take_samples = map(samples.append, zip(iter(real_time, None), full_collections, strict=False))

    class Phases:
        start = stop = property(partial(next, take_samples))

    # Python calls it with the name of the phase and a dict, so this reads one of the two properties.
    return partial(getattr, Phases())


class GcPauses:
    """The times of the last garbage collections in this process.

    Parameters:
        count_actors: returns the number of running actors. The thread of the watchdog calls it, too.
    """

    def __init__(self, count_actors: Callable[[], int]) -> None:
        self._count_actors = count_actors
        self._samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._callback: Callable[..., object] | None = None

    def start(self) -> None:
        """Record the collections until `stop` is called."""
        self._callback = sampling_callback(self._samples)
        # It comes first, because the watchdog's thread can run during another callback, and must find the sample then.
        gc.callbacks.insert(0, self._callback)

    def stop(self) -> None:
        if self._callback is not None and self._callback in gc.callbacks:
            gc.callbacks.remove(self._callback)

    def explain(self, seconds: float) -> str | None:
        """Return the cause and the remedy for a pause that has lasted ``seconds`` until now, if full collections caused it.

        They count as its cause if they have taken at least half of that time. Otherwise, the result is None.
        """
        pause_started = real_time() - seconds
        samples = self._samples.copy()  # a further collection may start at any time
        full = [(started, ended) for (started, before), (ended, after) in pairwise(samples) if after > before]
        recent = [(started, ended) for started, ended in full if ended > pause_started]
        if sum(ended - max(started, pause_started) for started, ended in recent) < seconds / 2:
            return None

        collecting = sum(ended - started for started, ended in recent)
        return (
            f"a full garbage collection took {collecting:.1f} s, with {self._count_actors()} running actors. It visits each "
            "object, so passivate idle actors, keep fewer objects in memory, or add nodes"
        )
