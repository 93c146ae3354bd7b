"""Setup for workflows: three nodes and a client that start, notify, cancel and await the trips of `tests.sim.trips`.

    python -m tests.sim.swarm --program tests.sim.workflows:workflows --swarm tests.sim.workflows:SWARM --seeds 0..300

The faults are those of `tests.sim.methods`. In every fifth plan, nodes only leave and join.
"""

from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final

import trio

from casty_trio import ClusteredActorSystem
from casty_trio.errors import (
    AskError,
    AwaitedWorkflowCancelledError,
    StepFailedError,
    WorkflowEndedError,
    WorkflowPausedError,
)
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import Bench
from tests.sim.methods import KINDS, Access, MethodSwarm, nodes_and_client
from tests.sim.store_server import Caller, StoreServer
from tests.sim.trips import CANCELLED, DESKS, FAILED, Desk, Note, Observation, Trip, count_of
from tests.sim.workflow_invariants import (
    Calls,
    Cancellations,
    Children,
    Endings,
    Moves,
    Pauses,
    Replays,
    Steps,
    Tables,
    Waits,
    wall_time,
)

__all__ = ["SWARM", "workflows"]

RECOVERY: Final = 150.0
"""Seconds after the calm in which all trips have to end."""

PLANNED_EVERY: Final = 5
"""In one of this many plans, nodes only leave and join."""

LEAVE_EVERY: Final = 4.0
"""Seconds between two nodes that leave in such a plan."""


@dataclass(frozen=True)
class WorkflowSwarm(MethodSwarm):
    def plan(self, seed: int) -> Plan:
        plan = super().plan(seed)
        if seed % PLANNED_EVERY:
            return plan
        leaves = (faults.Leave(LEAVE_EVERY * turn, plan.names[(seed + turn) % 3], 1.0) for turn in (1, 2, 3))
        return replace(plan, steps=tuple(leaves))


SWARM: Final = WorkflowSwarm(KINDS, nodes=(4, 4), length=(20.0, 23.0), calm=1.0, pace=(1.0, 3.5), max_duration=10.0)


class Oracles:
    """Passes what the trips see to the invariants. It is their `tests.sim.trips.Witness`."""

    def __init__(self, bench: Bench, server: StoreServer) -> None:
        add, tables = bench.observer.add, Tables(server)
        self.repaired: set[str] = set()
        self.tables, self.replays, self.steps = tables, add(Replays()), add(Steps(tables))
        self.cancellations = add(Cancellations(self.replays, self.steps))
        known = tables, self.replays, self.cancellations
        self.endings, self.calls, self.children = add(Endings(*known)), add(Calls(*known)), add(Children(*known))
        self.waits, self.pauses = add(Waits()), add(Pauses(tables, self.steps))
        self.moves = add(Moves(self.cancellations, is_planned=not bench.plan.seed % PLANNED_EVERY))
        self._observer = bench.observer
        server.on_change = self._on_store_changed

    def _on_store_changed(self, caller: Caller) -> None:
        self.tables.read()
        self.endings.on_store_changed()
        self.children.on_store_changed()

    def has_started(self, place: str) -> bool:
        return place in self.steps.runs

    def confirm(self, host: str, trip: str, by: str, observations: Sequence[Observation]) -> None:
        self.endings.has_input(host, trip, by)
        for seen in self.replays.confirm(host, trip, observations):
            self._observer.note(host, f"{seen.action}: {seen.outcome}")
            for invariant in (self.steps, self.calls, self.waits, self.cancellations, self.children, self.pauses):
                invariant.saw(seen)

    def step_started(self, host: str, place: str, call_id: str) -> int:
        self._observer.note(host, f"the step {place} starts")
        return self.steps.started(host, place, call_id)

    def step_was_interrupted(self, host: str, place: str) -> None:
        self.moves.step_was_interrupted(host, place)

    def step_booked(self, place: str, reply: str) -> None:
        self.calls.booked(place, reply)

    def desk_was_called(self, place: str) -> None:
        self.calls.called(place)


class Traffic(Invariant):
    """The callers on all hosts, and an operator. In the end, it waits until all trips have ended."""

    name = "F2 a started workflow ends"

    def __init__(self, bench: Bench, server: StoreServer, oracles: Oracles, rate: float) -> None:
        self._bench, self._server, self._oracles, self._rate = bench, server, oracles, rate
        self._rng = bench.sim.rng("calls")
        self._trips: list[str] = []
        self._starts = 0
        self._ordered: set[str] = set()  # trips that a desk has promised to start
        self._awaited: set[str] = set()  # trips for whose result a caller waits
        self._to_cancel: dict[str, float] = {}  # with the earliest time; any host does it
        self._busy: set[str] = set()  # trips that a host cancels or repairs now

    @asynccontextmanager
    async def on(self, access: Access, host: str) -> AsyncGenerator[None]:
        """Generate load on a node or client while the block is active."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._start_regularly, access, host, nursery)
            nursery.start_soon(self._operate, access, nursery)
            yield
            nursery.cancel_scope.cancel()

    async def _start_regularly(self, access: Access, host: str, nursery: trio.Nursery) -> None:
        await trio.sleep(self._rng.expovariate(self._rate))
        while self.observer.healed_at == inf:
            trip = f"trip {self._bench.plan.seed}-{len(self._trips)}"
            if self._trips and self._rng.random() < 0.2:
                nursery.start_soon(self._start, access, host, self._rng.choice(self._trips[-3:]))
            self._trips.append(trip)
            if self._rng.random() < 0.3 or count_of(trip, "wait"):
                self._to_cancel[trip] = trio.current_time() + self._rng.uniform(0.0, 8.0)
            nursery.start_soon(self._accompany, access, host, trip)
            await trio.sleep(self._rng.expovariate(self._rate))

    async def _accompany(self, access: Access, host: str, trip: str) -> None:
        if not await self._start(access, host, trip):
            return
        for number in range(count_of(trip, "receive") + self._rng.randint(-1, 1)):
            await trio.sleep(self._rng.choice((0.0, 0.3, 2.0, 6.0)) * self._rng.uniform(0.9, 1.1))
            with suppress(AskError, WorkflowEndedError):
                self._oracles.cancellations.sending(trip, number)
                await access.workflow(Trip, trip).send(Note(number))
                self._oracles.waits.sent(trip, number)
        if self._rng.random() < 0.5:
            await self._await_result(access, host, trip)

    async def _start(self, access: Access, host: str, trip: str) -> bool:
        """Start a trip, or let a desk do it. Returns whether it is certainly stored."""
        self._starts += 1
        by = f"start {self._starts}"
        with suppress(AskError):
            if self._rng.random() < 0.15:
                await access.entity(Desk, self._rng.choice(DESKS)).order(trip, by)
                self._ordered.add(trip)
                return False
            is_first = await access.workflow(Trip, trip).start(by)
            self._oracles.endings.start_returned(host, trip, by, is_first=is_first)
            return True
        return False

    async def _await_result(self, access: Access, host: str, trip: str) -> None:
        returned = self._oracles.endings.result_returned
        self._awaited.add(trip)
        try:
            returned(host, trip, "completed", await access.workflow(Trip, trip).result())
        except (AwaitedWorkflowCancelledError, StepFailedError) as error:
            returned(host, trip, FAILED if isinstance(error, StepFailedError) else CANCELLED)
        except WorkflowPausedError as error:
            self._oracles.pauses.paused(trip, str(error))
        finally:
            self._awaited.remove(trip)

    async def _operate(self, access: Access, nursery: trio.Nursery) -> None:
        while True:
            await trio.sleep(self._rng.uniform(0.5, 2.0))
            for trip, status in self._oracles.tables.statuses.items():
                is_due = self._to_cancel.get(trip, inf) < trio.current_time()
                if trip not in self._busy and (status == "paused" or (status == "running" and is_due)):
                    nursery.start_soon(self._intervene, access, trip)

    async def _intervene(self, access: Access, trip: str) -> None:
        self._busy.add(trip)
        try:
            with suppress(AskError, WorkflowEndedError):
                await (self._repair if self._oracles.tables.statuses[trip] == "paused" else self._cancel)(access, trip)
        finally:
            self._busy.discard(trip)

    async def _cancel(self, access: Access, trip: str) -> None:
        cancellations, force = self._oracles.cancellations, self._rng.random() < 0.1
        cancellations.requests[trip] += 1
        cancellations.requested_at.setdefault(trip, wall_time())
        if force:
            cancellations.forced.add(trip)
        await access.workflow(Trip, trip).cancel(force=force)
        cancellations.accepted_at.setdefault(trip, wall_time())
        self._to_cancel[trip] = trio.current_time() if self._rng.random() < 0.25 else inf

    async def _repair(self, access: Access, trip: str) -> None:
        info = await access.workflow(Trip, trip).info()
        if info.status == "paused":
            self._oracles.pauses.paused(trip, info.reason)
            self._oracles.repaired.add(trip)
            await access.workflow(Trip, trip).resume()

    async def at_rest(self) -> None:
        with trio.move_on_after(RECOVERY):
            while any(self._unfinished()):  # noqa: ASYNC110
                await trio.sleep(0.5)
        for problem in self._unfinished():
            self.fail(problem)

    def _unfinished(self) -> Iterator[str]:
        yield from self._oracles.endings.unfinished()
        yield from (
            f"{trip} was ordered, and has not started" for trip in self._ordered - set(self._oracles.tables.statuses)
        )
        yield from (f"the result of {trip} has not arrived" for trip in self._awaited)

    def report(self) -> Mapping[str, float]:
        return {"starts": self._starts, "store failures": self._server.failures}


def workflows(bench: Bench, *, rate: float = 0.15) -> NodeProgram:
    """Setup of the simulated runs. Each host starts ``rate`` trips per second.

    Examples:
        >>> run_plan(workflows, SWARM.plan(seed=7))
    """
    server = StoreServer(bench)
    oracles = Oracles(bench, server)
    traffic = bench.observer.add(Traffic(bench, server, oracles, rate))

    def serve(system: ClusteredActorSystem, host: str) -> None:
        system.serve(Trip, oracles, host)
        system.serve(Desk, oracles)

    return nodes_and_client(bench, server, serve, traffic.on)
