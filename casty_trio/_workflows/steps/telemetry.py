"""The spans of workflows.

The row keeps the context of the start, so steps and calls belong to its trace on any node and at any time. A replay starts
neither of them again, so it makes no spans.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from casty_trio._actors.base_runtime import BaseRuntime
from casty_trio._base.refs.traced_message import TraceContext


@contextmanager
def step_span(
    runtime: BaseRuntime,
    trace: TraceContext | None,
    step: str,
    workflow_id: str,
    attempt: int,
    mask: Callable[[BaseException], BaseException],
) -> Generator[None]:
    """Trace the block as the span of one step attempt. ``trace`` is the trace in which the workflow was started, if any."""
    tracer = runtime.tracer
    if tracer is None:
        yield
        return
    attributes: dict[str, Any] = {
        "casty_trio.entity.id": workflow_id,
        "casty_trio.node": runtime.node_id,
        "casty_trio.attempt": attempt,
    }
    with tracer.continuing(trace), tracer.span(f"step {step}", mask=mask, **attributes):
        yield
