"""Common parts of the `limit_*` programs, which do the measured work on Trio without a framework."""

from __future__ import annotations

from trio.lowlevel import Abort, current_task, reschedule, wait_task_rescheduled

BATCH = 64
"""The number of messages that a counter handles before other tasks can run."""


class PendingReply:
    """A number for which the current task waits. The task has to call `wait` before its next checkpoint."""

    __slots__ = ("_number", "_task")

    def __init__(self) -> None:
        self._task = current_task()
        self._number = 0

    def set(self, number: int) -> None:
        self._number = number
        reschedule(self._task)

    async def wait(self) -> int:
        await wait_task_rescheduled(lambda _: Abort.SUCCEEDED)
        return self._number
