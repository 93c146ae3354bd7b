"""Tells the repetition of a job's start from another request that only has the same id.

The store ignores both. So the caller then reads the first start, and compares it: only the caller can decode the arguments.
"""

from collections.abc import Sequence
from contextlib import suppress
from contextvars import Context
from typing import Final, NamedTuple

from casty_trio._actors.asks.idempotency_keys import is_retried, is_same_request
from casty_trio._actors.runtime import ActorRuntime
from casty_trio._durable.entities.running_method import current_method
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio._workflows.context import current_context
from casty_trio._workflows.handles.requests import MAX_READ_STARTS, ReadStarts, RunGateway, StartValues
from casty_trio._workflows.records import RunStart, decode_record
from casty_trio._workflows.workflow_type import WorkflowType
from casty_trio.errors import CastyError, KeyReusedError

SAME_TIME: Final = 60.0
"""Seconds by which the delay of a repetition may differ, because the caller has computed it from its clock."""

NEW_ID: Final = "Give new work a new id. If the first start may count, pass the same values, or catch KeyReusedError"


class SecondStart(NamedTuple):
    """A start whose id was in use. Without ``names_queue``, it has the default queue, which a deploy may have changed."""

    command: RunCommand
    names_queue: bool


async def check_repetitions(
    runtime: ActorRuntime, runs: RunGateway, job: WorkflowType, starts: Sequence[SecondStart], note: str = ""
) -> None:
    """Raise a `KeyReusedError` for the first start that differs from the run with its id. ``note`` ends its first sentence.

    Code that the library repeats only logs a warning, because its retries may pass other values, such as the time (E2, F1).
    """
    starts = [each for each in starts if not each.command.reuse_id]
    while starts:
        reply = await runs.request(ReadStarts(job.options.name, [each.command.id for each in starts[:MAX_READ_STARTS]]))
        for second, first in zip(starts, reply.starts, strict=False):
            if first is None or not (other := _name_other_value(job, first, second)):
                continue
            name = f"{second.command.kind}/{second.command.id}"
            problem = f"start of {name} has had no effect, because this id was started with {other}{note}"
            if not _is_caller_retried():
                raise KeyReusedError(f"{problem}. {NEW_ID}")
            if runtime.repeat_log.allows("commands without an effect"):
                runtime.log.warning("%s", problem)
            return
        starts = starts[len(reply.starts) :]


def _name_other_value(job: WorkflowType, first: StartValues, second: SecondStart) -> str:
    """Return the words for a value in which a start differs from the first one with its id; "" for a repetition."""
    command = second.command
    argument = decode_record(RunStart, command.body).argument

    # The bytes also differ for the order of a set or a dict, and for generated defaults.
    with suppress(CastyError):  # this release cannot read what another one has stored
        if argument != first.argument and not is_same_request(job.fingerprint(first.argument), job.fingerprint(argument)):
            return "other arguments"

    if second.names_queue and first.queue not in (None, command.queue):
        return "another queue"

    # A repetition asks either for the same time or for the same duration.
    delay = max(command.delay, command.not_before - first.now)
    if first.due > first.now and min(abs(first.now + delay - first.due), abs(first.started + delay - first.due)) > SAME_TIME:
        return "another delay"
    return ""


def _is_caller_retried() -> bool:
    return current_method.get() is not None or current_context.get() is not None or is_retried.get()


def carry_retries_into(context: Context) -> None:
    """Let the starts in ``context`` count as those of repeated code, if this thread runs such code."""
    context.run(is_retried.set, _is_caller_retried())
