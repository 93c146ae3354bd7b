"""The two stored timers that wake a workflow, so that it needs no memory while it waits (F2, F7).

``alarm`` is set for the next timer of ``run``, such as the end of a sleep, or for the next attempt of a step.

``review`` is stored by the commit that opens a step. So the workflow continues after a crash or a move, although nobody
sends it a message. `Phase` lists what a review does in the other phases, such as the deletion after the retention.
"""

from __future__ import annotations

import math
from typing import Any, Final

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.mailbox.timers import DelayUntil
from casty_trio._actors.tracing.switch import untraced
from casty_trio._durable.entities.messages import Call
from casty_trio._workflows.queues.records import LAST_TIME
from casty_trio._workflows.records import Phase, WorkflowState

REVIEW: Final = "review"
ALARM: Final = "alarm"
ON_ALARM: Final = Call("on_alarm", {}, id="on_alarm")
ON_REVIEW: Final = Call("review", {}, id="review")

FIRST_REVIEW: Final = 5.0
"""Seconds until the timer ``review`` first wakes a workflow to check its steps and calls. Most workflows end sooner."""

MAX_WORKING_DELAY: Final = 30.0
"""The longest delay of the timer ``review`` while steps run, in seconds. It restarts them after a crash or a move."""

MAX_WAITING_DELAY: Final = 600.0
"""The longest delay of the timer ``review`` while a workflow is paused or waits for a call, in seconds."""

MOVE_REVIEW_DELAY: Final = 0.5
"""Seconds until a workflow tries again to start a step that it has postponed because its shard may be moving."""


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
    """Set the stored timer ``review``, which wakes a workflow that gets no messages.

    - While steps run, it fires within ``latest`` seconds, to restart them after a crash.
    - While the workflow is paused or waits for calls, it fires within `MAX_WAITING_DELAY` seconds.
    - After the workflow has ended, it fires in ``retention`` seconds, to delete the workflow.
    - In all other cases, the timer is cancelled.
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
    """Return the two facts that decide when the stored timer ``review`` has to wake a workflow.

    The first is ``state.phase``. The second is whether the workflow is paused or waits for calls; it is always False while
    steps run. A commit that changes either fact has to call `schedule_review`.
    """
    return state.phase, state.phase is not Phase.WORKING and bool(state.calls or state.paused_on)
