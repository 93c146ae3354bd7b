"""The metrics and the spans of workflows.

The state keeps the context of the start, so steps and calls belong to its trace on any node and at any time. A replay starts
neither of them again, so it makes no spans. The timers and replies of a workflow are sent `untraced`.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.metrics.meters import StepMeter
from casty_trio._base.refs.traced_message import TraceContext


def trace_of_start(cell: ActorCell[Any], trace: TraceContext | None) -> AbstractContextManager[None]:
    """A block whose spans and messages belong to the trace in which a workflow has started."""
    tracer = cell.runtime.tracer
    return nullcontext() if tracer is None else tracer.continuing(trace)


@contextmanager
def step_span(cell: ActorCell[Any], trace: TraceContext | None, step: str, attempt: int) -> Generator[None]:
    """Trace the block as the span of one step attempt. ``trace`` is the trace in which the workflow was started, if any."""
    tracer = cell.runtime.tracer
    entity = cell.context.entity
    if tracer is None:
        yield
        return
    attributes: dict[str, Any] = {
        "casty_trio.entity.id": entity.entity_id,
        "casty_trio.node": cell.runtime.node_id,
        "casty_trio.attempt": attempt,
    }
    with trace_of_start(cell, trace), tracer.span(f"step {entity.shard_type}.{step}", **attributes):
        yield


def step_meter(cell: ActorCell[Any], step: str) -> StepMeter:
    workflows = cell.meter.type.workflows
    assert workflows is not None  # see `WorkflowService.serve`
    return workflows.steps[step]


def count_attempt(cell: ActorCell[Any], step: str, outcome: str, seconds: float) -> None:
    meter = step_meter(cell, step)
    meter.attempts[outcome] += 1
    meter.durations.add(seconds)
