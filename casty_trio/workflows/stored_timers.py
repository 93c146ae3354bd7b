"""The two stored timers that wake a workflow, so that it needs no memory while it waits (F2, F7).

``alarm`` is set for the next timer of ``run``, such as the end of a sleep, or for the next attempt of a step.

``review`` is stored by the commit that opens a step. So the workflow continues after a crash or a move, although nobody
sends it a message. `Phase` lists what a review does in the other phases, such as the deletion after the retention.
"""

from __future__ import annotations

import math
from typing import Any, Final

from casty_trio.actors.cell import ActorCell
from casty_trio.actors.timers import DelayUntil
from casty_trio.actors.tracing_switch import untraced
from casty_trio.entities.messages import Call
from casty_trio.queues.records import LAST_TIME
from casty_trio.workflows.records import Phase, WorkflowState

REVIEW: Final = "review"
ALARM: Final = "alarm"
ON_ALARM: Final = Call("on_alarm", {}, id="on_alarm")
ON_REVIEW: Final = Call("review", {}, id="review")

FIRST_REVIEW: Final = 5.0
"""Seconds until the first review. Most workflows end before it."""

MAX_WORKING_DELAY: Final = 30.0
"""Seconds between two reviews during a long step. This is also the longest delay after the shard has a new owner."""

MAX_WAITING_DELAY: Final = 600.0
"""Seconds between two reviews of a workflow that is paused, or has waited for a call for a long time."""

MOVE_REVIEW_DELAY: Final = 0.5
"""Seconds until the review if a step cannot start, because the workflow may move."""


def set_alarm(cell: ActorCell[Any], state: WorkflowState) -> None:
    """Set the timer ``alarm`` to the next timer of ``run`` or the next retry of a step, or cancel it if there is none."""
    times = [state.timer, *(each.due for each in state.failures.values())]
    alarm = min(filter(None, times), default=0.0) if state.phase not in (Phase.PAUSED, Phase.ENDED) else 0.0
    if alarm and alarm != state.alarm:
        with untraced():
            cell.context.timers.once(ALARM, DelayUntil(min(alarm, LAST_TIME), cell.runtime.env.wall_time()), ON_ALARM)
    elif state.alarm and not alarm:
        cell.context.timers.cancel(ALARM)
    state.alarm = alarm


def schedule_review(cell: ActorCell[Any], state: WorkflowState, retention: float, latest: float = math.inf) -> None:
    """Set the stored timer that wakes a workflow without a message, or cancel it if none is needed.

    While steps run, it fires within ``latest`` seconds, to restart them after a crash. With open calls or after a pause, it
    fires to check on them. After the end, it fires in ``retention`` seconds, to delete the workflow.
    """
    delay = math.inf
    idle = cell.runtime.env.wall_time() - state.changed
    if state.has_ended:
        delay = retention
    elif state.phase is Phase.WORKING:
        delay = min(max(FIRST_REVIEW, idle / 4), MAX_WORKING_DELAY, latest)
    elif state.calls or state.paused_on:
        delay = min(max(FIRST_REVIEW, idle), MAX_WAITING_DELAY)
    if delay < math.inf:
        with untraced():
            cell.context.timers.once(REVIEW, delay, ON_REVIEW)
    else:
        cell.context.timers.cancel(REVIEW)


def review_reasons(state: WorkflowState) -> tuple[Phase, bool]:
    """Return the phase, and whether a workflow without running steps has open calls or a pause to check on.

    These decide when the stored timer ``review`` has to wake the workflow. A commit that changes them sets it again.
    """
    return state.phase, state.phase is not Phase.WORKING and bool(state.calls or state.paused_on)
