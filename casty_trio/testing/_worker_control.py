"""Drives the worker of a test system, whose clock moves in jumps."""

import math

from casty_trio._workflows.worker.worker import Worker


def next_run_due(worker: Worker) -> float:
    """Return the next time of the store at which a run wakes; infinity for none."""
    in_store = math.inf if worker.stop.has_started else worker.takes.next_due
    return min([in_store, *(run.wakes_at for run in worker.runs.held.values())])


async def poll_store(worker: Worker) -> None:
    """Start a poll, and wait for its end."""
    timer = worker.timer
    await worker.runs.wait_until(lambda: timer.current is None)  # a poll under way may have missed the latest changes
    polls = timer.polls
    timer.poll_soon()
    await worker.runs.wait_until(lambda: timer.polls > polls)


async def release_idle_runs(worker: Worker) -> None:
    """Release the runs that only wait."""
    for run in worker.runs.held.values():
        run.release_if_idle()
    await worker.runs.wait_until(lambda: all(run.attempts.active for run in worker.runs.held.values()))
