"""`run_plan` and its `Bench`: run a simulated cluster, inject the faults of a plan, and check invariants.

A run has three phases. First, the faults take place. Then all faults are healed, and the cluster has time to recover.
Finally, all nodes leave, and no task or connection may remain.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any

import trio

from casty_trio.testing._network import Undo
from casty_trio.testing._simulation import NodeProgram, Simulation, all_tasks, run_scenario
from tests.helpers.fault_plans.faults import Heal, Stage, Step
from tests.helpers.fault_plans.nodes import Ending, Nodes
from tests.helpers.fault_plans.observer import InvariantError, Observer
from tests.helpers.fault_plans.plan import Plan

LEAVE_TIMEOUT = 60.0
"""Seconds in which all nodes must have left at the end."""

MAX_RECOVERY = 180.0
"""Seconds for which the invariants may wait for unfinished work, after the calm."""


Setup = Callable[["Bench"], NodeProgram]
"""A function that takes the bench, adds load and invariants, and returns the program of each node.  The program has to
pass its system to `Observer.attach`, or the invariants see no events."""


@dataclass(frozen=True)
class Report:
    """Result of `run_plan`.

    Parameters:
        plan: the plan.
        seconds: the virtual time that has passed.
        steps: the number of task steps.
        faults: the number of faults of each kind.
        figures: the statistics that the invariants have reported, by name.
        endings: how the programs of the nodes ended.
        digest: a checksum of all steps. Two runs with equal digests took the same steps.
        bytes: the traffic of the network.
    """

    plan: Plan
    seconds: float = 0.0
    steps: int = 0
    faults: Counter[str] = field(default_factory=Counter[str])
    figures: dict[str, float] = field(default_factory=dict[str, float])
    endings: tuple[Ending, ...] = ()
    digest: str = ""
    bytes: int = 0


class Bench:
    """A simulated cluster on which a plan of faults is carried out. `run_plan` creates it and passes it to the setup.

    Parameters:
        sim: the simulation that contains the cluster.
        plan: the plan.

    Attributes:
        sim: the simulation that contains the cluster.
        plan: the plan.
        observer: receives the events of all attached systems; add invariants to it.
        faults: the number of faults of each kind so far.
        expected: the errors with which a node's program may end, set by the setup.
        revive: the seconds until a node is restarted whose program has ended by itself.
    """

    _nodes: Nodes
    _nursery: trio.Nursery

    def __init__(self, sim: Simulation, plan: Plan) -> None:
        self.sim: Simulation = sim
        self.plan: Plan = plan
        self.observer: Observer = Observer(self.fail)
        self.faults: Counter[str] = Counter()
        self.expected: tuple[type[Exception], ...] = ()
        self.revive: float = 3.0
        self._scope = trio.CancelScope()
        self._failure: Exception | None = None
        self._undos: list[Undo] = []  # the ends of active faults
        sim.network.set_conditions(plan.knobs.conditions)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes, which are also their addresses."""
        return self.plan.names

    @asynccontextmanager
    async def nodes(self, program: NodeProgram) -> AsyncGenerator[Nodes]:
        """Run a program on each node while the block is active.

        Inside, call `play` to inject the faults, and then `calm` to let the cluster recover.

        Raises:
            InvariantError: an invariant was violated.
            NodeFailedError: a program ended with an unexpected error.
        """
        observer = self.observer
        nodes = self._nodes = observer.nodes = Nodes(
            self.sim, self.names, program, observer, expected=self.expected, revive=self.revive
        )
        try:
            with self._scope:
                async with nodes.run(self.plan.knobs.stagger), trio.open_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._poll)
                    try:
                        yield nodes
                    except Exception as error:  # noqa: BLE001 - it is raised below, without the groups of the nurseries
                        self.fail(error)
                    nursery.cancel_scope.cancel()
        except Exception as error:
            if self._failure is None:
                raise
            # Cancelled programs may raise errors, too. They must not replace the cause of the failure.
            raise self._failure from self._failure.__cause__ or error
        self._raise()

    async def told_to_leave(self, name: str) -> None:
        """Wait until the plan asks a node to leave. Its program calls this, and then ends."""
        await self._nodes.host(name).wait_terminated()

    def fail(self, error: Exception) -> None:
        """End the run with an error. Only the first error counts."""
        if self._failure is None:
            self._failure = error
            error.add_note(f"what happened before:\n{self.observer.describe_records()}")
            self._scope.cancel()

    async def run(self, setup: Setup) -> None:
        """Carry out the whole plan, from the start of the nodes to their end.

        Raises:
            InvariantError: an invariant was violated.
            NodeFailedError: a program ended with an unexpected error.
        """
        before = all_tasks()
        async with self.nodes(setup(self)) as nodes:
            await self.play()
            await self.calm()
            with trio.move_on_after(LEAVE_TIMEOUT) as scope:
                await nodes.stop()
            if scope.cancelled_caught:
                self._break("I15 no orphans", f"told to leave, and still there after {LEAVE_TIMEOUT:g} s: {nodes.live}")
        self._check_rest(before)
        self.observer.finish()
        self._raise()

    async def play(self) -> None:
        """Carry out the faults of the plan, each at its time."""
        steps = sorted(self.plan.steps, key=lambda step: step.at)
        for step in steps:
            await trio.sleep_until(step.at)
            self._start_fault(step)
        await trio.sleep_until(self.plan.length)

    async def calm(self) -> None:
        """Heal all faults, give the cluster time to recover, and check that it has."""
        self.observer.healed_at = trio.current_time()
        self._start_fault(Heal(trio.current_time()))
        await trio.sleep(self.plan.calm)
        await self.observer.at_rest()
        await trio.sleep(1.0)

    def heal(self) -> None:
        """End all active faults."""
        for undo in self._undos:
            undo()
        self._undos.clear()
        self._nodes.restore()

    def _start_fault(self, step: Step) -> bool:
        """Start a fault and count it. Returns whether it had an effect."""
        self.observer.note("", step)
        undo = step.start(Stage(self._nodes, self.sim.network, self.heal, self.inject))
        if undo is None:
            self.observer.note("", "to no effect")
            return False
        self.faults[step.kind] += 1
        self._undos.append(undo)
        self._nursery.start_soon(self._end_later, step, undo)
        return True

    async def _end_later(self, step: Step, undo: Undo) -> None:
        """End a fault after its time, unless `heal` has ended it before."""
        await trio.sleep(step.lasts)
        if undo in self._undos:
            self._undos.remove(undo)
            self.observer.note("", f"the end of {step.kind}")
            undo()

    def inject(self, step: Step) -> bool:
        """Start a fault now that is not in the plan. Returns whether it had an effect.

        After the plan has healed all faults, this does nothing and returns False.
        """
        return self.observer.healed_at == inf and self._start_fault(step)

    async def _poll(self) -> None:
        while True:
            await trio.sleep(1.0)
            self.observer.poll()

    def _check_rest(self, before: Iterable[trio.lowlevel.Task]) -> None:
        left = [task.name for task in all_tasks() if task not in set(before)]
        if left:
            self._break("I15 no orphans", f"tasks are left: {sorted(left)}")
        if self.sim.network.open_ends():
            self._break("I15 no orphans", f"connections are left: {self.sim.network!r}")

    def _break(self, invariant: str, seen: str) -> None:
        self.fail(InvariantError(invariant, "", trio.current_time(), seen))

    def _raise(self) -> None:
        if self._failure is not None:
            raise self._failure

    def report(self, **more: Any) -> Report:
        """Return the results of the run so far. ``more`` has further fields of the `Report`, such as ``seconds``."""
        figures = self.observer.report()
        endings = tuple(self._nodes.endings)
        return Report(self.plan, faults=self.faults, figures=figures, endings=endings, **more)


def run_plan(setup: Setup, plan: Plan, *, trace: bool = False) -> Report:
    """Run a simulated cluster, inject the faults of a plan, and check invariants.

    Parameters:
        setup: a function of the `Bench`. It adds invariants and returns the program that each node runs.
        plan: the size of the cluster and its faults; `Swarm` generates one from a seed.
        trace: print the last steps of all tasks after a failure.

    Returns:
        A `Report` with the number of faults and the figures of the invariants.

    Raises:
        InvariantError: an invariant was violated. The notes contain the plan and the events before the violation.
        NodeFailedError: a program ended with an unexpected error.
        CastyError: any error of `simulate`.

    Examples:
        >>> run_plan(setup, Swarm().plan(seed=7))
    """

    async def scenario(sim: Simulation) -> Bench:
        bench = Bench(sim, plan)
        await bench.run(setup)
        return bench

    deadline = plan.length + plan.calm + MAX_RECOVERY + LEAVE_TIMEOUT
    call = f"run_plan({getattr(setup, '__qualname__', repr(setup))}, {plan})"
    result = run_scenario(call, scenario, plan.seed, trace=trace, deadline=deadline, quiet=not trace)
    return result.value.report(seconds=result.seconds, steps=result.steps, digest=result.digest, bytes=result.network.bytes)
