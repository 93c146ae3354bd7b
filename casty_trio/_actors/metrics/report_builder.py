"""Reads the meters and the services of a system into a `NodeReport`.

It visits only the actors that have something in their mailbox or at a ``limit``, that await a handler, or that wait
for the store.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from casty_trio._actors.metrics.meters import Durations, Meters, MethodMeter, TypeMeter
from casty_trio._actors.metrics.outcomes import CALL_OUTCOMES
from casty_trio._actors.metrics.reports import (
    Histogram,
    MethodReport,
    NodeReport,
    TypeReport,
)

if TYPE_CHECKING:
    from casty_trio._actors.runtime import ActorRuntime


def report_system(runtime: ActorRuntime) -> NodeReport:
    """The report of a system, without the fields that concern a cluster."""
    meters = runtime.meters
    persistence = runtime.persistence
    now = runtime.clock() if runtime.running else runtime.stopped_at
    started: dict[TypeMeter, float] = {}
    for cell, at in runtime.slow_actors.handlers.items():  # the oldest comes first
        started.setdefault(cell.meter.type, at)
    types = [meter for _, meter in sorted(meters.types.items())]
    return NodeReport(
        system=runtime.name,
        node_id=runtime.node_id,
        uid=runtime.uid,
        time=runtime.env.wall_time(),
        uptime=now - runtime.started_at,
        loop_lateness=runtime.loop_lateness,
        actors=meters.actors,
        asks=dict(meters.asks),
        open_asks=len(runtime.asks),
        dead_letters=runtime.dead_letter_count,
        cancelled_work=meters.cancelled_work,
        skipped_runs=report_skipped_runs(meters),
        store=None if persistence is None else persistence.report(now),
        types=tuple(_report_type(meter, now, started.get(meter, now), has_calls=meters.is_on) for meter in types),
    )


def report_skipped_runs(meters: Meters, workflow_types: Iterable[str] = ()) -> dict[str, dict[str, int]]:
    """Return the numbers of skipped runs of schedules and recurring timers, by type and reason.

    Each workflow type is listed, with zeros if necessary, so that Prometheus sees its first skipped run as an increase.
    """
    skipped = {name: {"missed": 0, "overlap": 0} for name in workflow_types}
    for (name, reason), number in meters.skipped_runs.items():
        skipped.setdefault(name, {})[reason] = number
    return skipped


def _report_type(meter: TypeMeter, now: float, handler_started_at: float, *, has_calls: bool) -> TypeReport:
    backlog = {actor: queued for actor in meter.backlog if (queued := actor.queued)}
    methods = tuple(_report_method(*each) for each in sorted(meter.methods.items())) if has_calls else ()
    return TypeReport(
        name=meter.name,
        kind=meter.kind,
        running=meter.running,
        handled=sum(sum(method.calls.values()) for method in methods),
        queued=sum(backlog.values()),
        oldest_queued=now - min((actor.arrival() for actor in backlog), default=now),
        oldest_handler=now - handler_started_at,
        reentrant_calls=meter.reentrant_calls,
        failures=meter.failures,
        dead_letters=meter.dead_letters,
        methods=methods,
        moves=meter.moves,
    )


def _report_method(name: str, meter: MethodMeter) -> MethodReport:
    return MethodReport(
        name=name,
        calls={outcome: meter.ok if outcome == "ok" else meter.others[outcome] for outcome in CALL_OUTCOMES},
        waiting=histogram(meter.waiting),
        handling=histogram(meter.handling),
        committing=histogram(meter.committing),
    )


def histogram(durations: Durations) -> Histogram:
    return Histogram(tuple(durations.counts), durations.sum)
