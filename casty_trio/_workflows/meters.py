"""The counters of the workflow types that one node serves. `WorkflowReports` reads them."""

from collections import Counter, defaultdict, deque
from typing import Final

from casty_trio._actors.metrics.meters import Durations
from casty_trio._actors.metrics.outcomes import WORKFLOW_ENDS

RECENT_ENDS: Final = 600.0
"""Seconds for which the end of a workflow is recent, as in the Prometheus alert."""


class StepMeter:
    """Counts and times the attempts of one workflow step.

    Attributes:
        attempts: the ended ones, by outcome.
        durations: their durations.
        waiting: the number of attempts that wait now, by the limit for which they wait.
        waited: the seconds of the waits that have ended, by the limit.
    """

    def __init__(self) -> None:
        self.attempts: Counter[str] = Counter()
        self.durations: Durations = Durations()
        self.waiting: Counter[str] = Counter()
        self.waited: defaultdict[str, float] = defaultdict(float)


class WorkflowMeter:
    """Counts the workflows of one type.

    Attributes:
        changes: how many have ``started`` on this node, and how many have reached each status.
        steps: the meters by the name of the step.
        queue: the name of their queue; empty for none.
    """

    def __init__(self, queue: str) -> None:
        self.queue: str = queue
        self.changes: Counter[str] = Counter()
        self.steps: defaultdict[str, StepMeter] = defaultdict(StepMeter)
        self._marks = deque([(0.0, Counter[str]())])  # times with copies of `changes`; only the first is not recent

    def count(self, change: str) -> None:
        self.changes[change] += 1

    def mark(self, now: float) -> None:
        """Remember the current counts for `recently_ended`. So the end of a workflow need not read a clock."""
        if self.changes != self._marks[-1][1]:
            self._marks.append((now, self.changes.copy()))
        while len(self._marks) > 1 and now - self._marks[1][0] >= RECENT_ENDS:
            self._marks.popleft()

    def recently_ended(self) -> dict[str, int]:
        """Return the numbers of workflows that have ended within `RECENT_ENDS`, by status."""
        _, before = self._marks[0]
        return {status: self.changes[status] - before[status] for status in WORKFLOW_ENDS}
