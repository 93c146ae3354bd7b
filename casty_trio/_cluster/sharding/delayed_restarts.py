"""Starts remembered entities, daemons and singletons again after a failure has ended their actor."""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from casty_trio._base.deadlines import ScheduledCall
from casty_trio._base.event_loop import current_time
from casty_trio._base.refs.address import quote_name
from casty_trio._base.restart_strategies import Backoff
from casty_trio._cluster.remote.node import Node
from casty_trio._cluster.sharding.recent_counter import RecentCounter

FORGET_FACTOR: Final = 2.0
"""The failures of an actor are forgotten after this factor times the longest delay of a restart."""


class DelayedRestarts:
    """Starts the failed children of one actor again, after a delay that grows with each failure.

    Parameters:
        node: has the settings, the deadlines and the log.
        parent: the path of the sharded type or singleton.
        start: called with the name of each child that is to start. The name of an entity is its id.
    """

    def __init__(self, node: Node, parent: str, start: Callable[[str], object]) -> None:
        self._runtime = node.runtime
        self._log = node.throttled_log
        self._parent = parent
        self._start: Callable[[str], object] = start
        settings = node.runtime.all_settings.entities
        self._backoff = Backoff(initial=settings.min_restart_delay, maximum=settings.max_restart_delay)
        self._failures: RecentCounter[str] = RecentCounter(FORGET_FACTOR * settings.max_restart_delay)
        self._waiting: dict[str, ScheduledCall] = {}

    def failed(self, name: str) -> None:
        """Count a failure of a child, and schedule its restart. Until then, the inspector reports it as a problem."""
        if not self._runtime.running:
            return
        times = self._failures.happened(current_time(), name)
        delay = self._backoff.delay(times, self._runtime.env.rng)
        self.start_later(name, delay)
        path = self._path_of(name)
        self._runtime.recent_problems.expect_restart(path, delay)
        self._log.warning(
            ("restart", self._parent), "%s has stopped after a failure, and starts again in %.1f s", path, delay
        )

    def start_later(self, name: str, delay: float) -> None:
        """Start a child after ``delay`` seconds; infinity means never. This replaces a start that is already scheduled."""
        self._cancel(name)
        if delay < math.inf:
            self._waiting[name] = self._runtime.call_later(delay, partial(self._on_due, name))

    def is_waiting(self, name: str) -> bool:
        return name in self._waiting

    def forget(self, name: str) -> None:
        """Cancel the scheduled restart of a child, and reset its back-off."""
        self._failures.forget(name)
        self._cancel(name)

    def _path_of(self, name: str) -> str:
        return f"{self._parent}/{quote_name(name)}"

    def _cancel(self, name: str) -> None:
        if (due := self._waiting.pop(name, None)) is not None:
            due.close()
            self._runtime.recent_problems.expect_restart(self._path_of(name), None)

    def _on_due(self, name: str) -> None:
        self._cancel(name)
        self._start(name)
