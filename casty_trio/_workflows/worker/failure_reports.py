"""Logs the problems of a workflow: pauses, failed attempts, calls without a reply, and messages that it never received."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, cast

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.metrics.meters import WorkflowMeter
from casty_trio._base.failures import notify_failure_observers
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._workflows.records import WorkflowState
from casty_trio._workflows.replay.execution import PauseReason
from casty_trio._workflows.steps.attempts import Attempt
from casty_trio.errors import CastyError, WorkflowPausedError

LONG_CALL: Final = 60.0
"""Seconds without a reply after which a workflow warns about its call to an entity: twice a method's default time limit."""


class WorkflowFailureReporter:
    """Reports the problems of one workflow to the log, the metrics and the dead letters. Repeated lines are throttled."""

    def __init__(self, cell: ActorCell[Any], type_name: str, meter: WorkflowMeter, codec: StateCodec) -> None:
        self._cell = cell
        self._type_name = type_name
        self._meter = meter
        self._codec = codec

    def report_pause(self, pause: PauseReason) -> None:
        self._meter.count("paused")
        failure = WorkflowPausedError(f"the workflow is paused, because {pause.reason}")
        failure.__cause__ = pause.error
        notify_failure_observers(self._cell.ref, failure)
        if self._cell.runtime.repeat_log.allows(f"paused workflows of {self._type_name}"):
            self._cell.context.log.error("the workflow is paused, because %s", pause.reason, exc_info=pause.error)

    def report_failure(self, attempt: Attempt, error: BaseException, then: str) -> None:
        if self._cell.runtime.repeat_log.allows_failure(self._cell.path, cast("Exception", error)):
            text = "attempt %d of the step %s has failed, and %s"
            self._cell.context.log.warning(text, attempt.attempt, attempt.title, then, exc_info=error)

    def report_unread_at_end(self, counts: dict[str, int]) -> None:
        if self._cell.runtime.repeat_log.allows(f"unread messages of {self._type_name}"):
            text = "the workflow has ended without receiving the messages %s: send the classes that run passes to receive"
            self._cell.context.log.warning(text, str(counts))

    def report_unreceived(self, encoded: bytes) -> None:
        message: object = encoded
        with suppress(CastyError):
            message = self._codec.decode(encoded)
        self._cell.runtime.dead_letter(message, self._cell.ref, "the workflow has ended without receiving it")

    def report_long_calls(self, state: WorkflowState) -> None:
        """Warn about the calls to entities that have had no reply for `LONG_CALL` seconds."""
        topic = f"long calls of {self._type_name}"
        for call in state.open:
            waited = self._cell.runtime.env.wall_time() - call.started
            if call.kind == "call" and waited >= LONG_CALL and self._cell.runtime.repeat_log.allows(topic):
                self._cell.context.log.warning(
                    "the workflow has waited %.0f s for its call of %s: check that a node serves this type. "
                    "If the message was discarded, only cancel(force=True) ends the workflow",
                    waited,
                    call.name,
                )
