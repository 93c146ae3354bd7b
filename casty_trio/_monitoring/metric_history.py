"""The last minutes of a node as samples, and their sums for the cluster.

A sample is the difference of two reports. It keeps the histogram, because the quantiles of several nodes cannot be added.
The series of the nodes are aligned at their newest samples, so their clocks need not agree.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Final

import msgspec

from casty_trio._actors.metrics.reports import Histogram, NodeReport, TypeReport
from casty_trio._monitoring.inspector_results import History, Point

STEP: Final = 5.0
"""Seconds between two samples."""

MAX_SAMPLES: Final = 60

NO_DURATIONS: Final = Histogram()


class Work(msgspec.Struct, frozen=True, array_like=True):
    """The rates, gauges and durations of one actor type, or of the store, in one sample.

    `Point` describes the fields. ``durations`` is None if there were none.
    """

    calls: float = 0.0
    failures: float = 0.0
    queued: int = 0
    running: int = 0
    durations: Histogram | None = None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """The measurements of one node for one interval of `STEP` seconds."""

    types: dict[str, Work] = {}
    store: Work = Work()


class Samples:
    """The recent samples of this node.

    Parameters:
        first: the report from which the first sample counts.

    Attributes:
        recent: the samples, the oldest one first.
    """

    def __init__(self, first: NodeReport) -> None:
        self._last = first
        self.recent: deque[Sample] = deque(maxlen=MAX_SAMPLES)

    def add(self, report: NodeReport, steps: int) -> None:
        """Append a sample with the difference between ``report`` and the previous report.

        ``steps`` is the number of sampling intervals between the two reports: 1, or more if the node was blocked. The sample
        is appended ``steps`` times.
        """
        last, self._last = self._last, report
        seconds = max(report.uptime - last.uptime, STEP / 10)
        before = {each.name: each for each in last.types}
        types = {each.name: _work_of(each, before.get(each.name), seconds) for each in report.types}
        store = Work()
        if report.store is not None:
            commits = report.store.commits - (NO_DURATIONS if last.store is None else last.store.commits)
            store = Work(commits.count / seconds, 0.0, report.store.unstored, report.store.actors, _or_none(commits))
        self.recent += [Sample(types, store)] * min(steps, MAX_SAMPLES)


def _work_of(now: TypeReport, before: TypeReport | None, seconds: float) -> Work:
    before = before or TypeReport(name=now.name, kind=now.kind)
    if now.workflows is not None:  # the attempts of steps take the place of calls
        attempts, failed = _attempts(now)
        previous_attempts, previously_failed = _attempts(before)
        attempts -= previous_attempts
        return Work(attempts.count / seconds, (failed - previously_failed) / seconds, 0, now.running, _or_none(attempts))
    if now.methods == before.methods:  # the type was idle
        durations = None
    else:
        durations = _or_none(_handling(now) - _handling(before))
    calls = max(0, now.handled - before.handled)
    failures = max(0, now.failures - before.failures)
    return Work(calls / seconds, failures / seconds, now.queued, now.running, durations)


def _attempts(report: TypeReport) -> tuple[Histogram, int]:
    """Return the durations of all attempts of a type's steps, and the number of failed ones."""
    steps = () if report.workflows is None else report.workflows.steps
    return sum((step.durations for step in steps), NO_DURATIONS), sum(step.attempts["failed"] for step in steps)


def _handling(report: TypeReport) -> Histogram:
    return sum((method.handling for method in report.methods), NO_DURATIONS)


def _or_none(durations: Histogram) -> Histogram | None:
    return durations if durations.count else None


def join_samples(nodes: Mapping[str, Sequence[Sample]], now: float, silent: tuple[str, ...]) -> History:
    """Add up the metric samples of the nodes, given by node id, to time series for the cluster.

    ``now`` is in seconds since 1970. ``silent`` has the ids of the nodes that did not reply.
    """
    steps = list(zip_longest(*map(reversed, nodes.values()), fillvalue=Sample()))[::-1]  # each has a sample of each node
    times = [(now // STEP - age) * STEP for age in reversed(range(len(steps)))]

    def series(works: Iterable[list[Work]]) -> tuple[Point, ...]:
        return tuple(map(_point, times, works, strict=False))

    names = sorted({name for step in steps for sample in step for name in sample.types})
    return History(
        STEP,
        series([work for sample in step for work in sample.types.values()] for step in steps),
        {name: series([each.types[name] for each in step if name in each.types] for step in steps) for name in names},
        {node: series(list(step[index].types.values()) for step in steps) for index, node in enumerate(nodes)},
        series([sample.store for sample in step] for step in steps),
        silent,
    )


def _point(at: float, works: list[Work]) -> Point:
    counts = [work.durations.counts for work in works if work.durations is not None]
    durations = Histogram(tuple(map(sum, zip(*counts, strict=True))))
    return Point(
        at,
        sum(work.calls for work in works),
        sum(work.failures for work in works),
        durations.quantile(0.5) if counts else None,
        durations.quantile(0.99) if counts else None,
        sum(work.queued for work in works),
        sum(work.running for work in works),
    )
