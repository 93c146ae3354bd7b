"""The runs that a node has in memory, and their tasks."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from casty_trio._actors.base_runtime import BaseRuntime
from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.event_loop import ParkingLot
from casty_trio._workflows.hints import RunKey
from casty_trio._workflows.steps.limits import NodeLimits
from casty_trio._workflows.worker.run.hosted_run import HostedRun

MAX_IDLE_RUNS: Final = 1_000
"""The number of runs in memory, beyond the running steps, from which waiting runs are released immediately."""


class RunTable:
    """Starts a task for each taken run, and tracks the run until that task has ended.

    Attributes:
        held: the runs that this node owns, by their numbers.
        tasks: the same, with those that have left it, until their last threads have ended.
        changed: wakes `wait_until` when a run commits or ends, and after each exchange.
    """

    def __init__(self, runtime: BaseRuntime, nursery: ServiceNursery, limits: NodeLimits) -> None:
        self.held: dict[int, HostedRun] = {}
        self.tasks: dict[int, HostedRun] = {}
        self.changed = ParkingLot()
        self._newest: dict[RunKey, HostedRun] = {}
        self._runtime = runtime
        self._nursery = nursery
        self._limits = limits

    def start(self, run: HostedRun) -> None:
        row = run.row
        previous = self.tasks.get(row.number)  # its threads may still run
        self.start_task(partial(self._host, run, previous), f"{row.kind}/{row.id}")
        self.held[row.number] = run
        self.tasks[row.number] = run
        self._newest[row.kind, row.id] = run

    def working_number(self, key: RunKey) -> int:
        """Return the number of the run with an id if this node owns it, and it `is_working`; otherwise 0."""
        run = self._newest.get(key)
        return run.row.number if run is not None and self.held.get(run.row.number) is run and run.is_working else 0

    def abandon_all(self) -> None:
        while self.held:
            self.held.popitem()[1].abandon()
        self.changed.unpark_all()

    def start_task(self, function: Callable[[], Any], name: str) -> None:
        gate = self._runtime.gate
        self._nursery.start_soon(function if gate is None else partial(gate.guard, None, function), name)

    def is_crowded(self) -> bool:
        return len(self.held) > self._limits.steps.taken + MAX_IDLE_RUNS

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.changed.park()

    async def _host(self, run: HostedRun, previous: HostedRun | None) -> None:
        await run.run(previous)
        for runs in (self.held, self.tasks):
            if runs.get(run.row.number) is run:  # otherwise, this node has taken it again
                del runs[run.row.number]
        if self._newest.get(key := (run.row.kind, run.row.id)) is run:
            del self._newest[key]
        self.changed.unpark_all()
