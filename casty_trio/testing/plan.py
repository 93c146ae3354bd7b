"""Plans of simulated runs: the size of the cluster, its settings and its faults. `run_plan` carries one out.

A run has three phases. First, the faults take place. Then all faults are healed, and the cluster has time to recover.
Finally, all nodes leave, and no task or connection may remain.

`Swarm` generates a plan from a seed. It includes each kind of fault or leaves it out at random, so seeds differ in the
combination of faults, not only in their times. `shrink` searches for the smallest plan that still fails. It removes
faults first, then unusual settings, nodes and time. Each attempt is a whole run, so their number is limited.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, fields, replace
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final

import trio

from casty_trio.errors import UsageError
from casty_trio.settings import LinkSettings
from casty_trio.testing import faults
from casty_trio.testing.failures import InvariantError
from casty_trio.testing.faults import Heal, Stage, Step
from casty_trio.testing.network import Conditions, Undo
from casty_trio.testing.observer import Ending, Nodes, Observer
from casty_trio.testing.simulation import NodeProgram, Simulation, all_tasks, run_scenario
from casty_trio.validation import check_choice, check_count, check_seconds, refuse

FORMING: Final = 10.0
"""Earliest time of a fault, in seconds, so that the cluster has formed."""

LONG_PAUSE: Final = 50.0
"""The shortest random `LongPause` in seconds: the other nodes acquire a lease of 40 seconds, and it expires."""


@dataclass(frozen=True)
class Knobs:
    """Settings of a simulated cluster and its network.

    Parameters:
        delay: minimum and maximum latency without faults, in seconds.
        cut: the probability that a receive returns only part of the available bytes.
        window: the maximum number of bytes in transit on each connection.
        max_frame: the largest frame between nodes, in bytes.
        queue: bytes that may wait for a connection. ``max_message`` is a quarter of it.
        stagger: the maximum number of seconds between the starts of two nodes.
    """

    delay: tuple[float, float] = (0.0001, 0.002)
    cut: float = 0.25
    window: int = 65_536
    max_frame: int = 65_536
    queue: int = 1 << 20
    stagger: float = 0.0

    @property
    def conditions(self) -> Conditions:
        """The conditions of the network without faults."""
        return Conditions(delay=self.delay, cut=self.cut, window=self.window)

    def link(self, **settings: Any) -> LinkSettings:
        """Connection settings for the nodes.

        Parameters:
            settings: further `LinkSettings`, such as ``gone_after``.
        """
        return LinkSettings(max_frame=self.max_frame, max_message=self.queue // 4, queue=self.queue, **settings)


@dataclass(frozen=True)
class Plan:
    """A cluster and the faults that are injected into it.

    Parameters:
        seed: determines everything that the plan leaves open.
        nodes: the number of nodes. Their names are ``node-1`` and so on.
        steps: the faults, in any order.
        length: the time in which faults occur, in seconds. Afterwards all of them are healed.
        calm: the time for recovery afterwards, in seconds.
        knobs: settings of the cluster and its network.

    Raises:
        SettingsError: a value is out of range, or a fault affects a node that does not exist.

    Examples:
        >>> Plan(seed=7, nodes=3, steps=(Crash(at=20, node="node-2", seconds=5), Pause(at=30, node="node-1", seconds=10)))
    """

    seed: int
    nodes: int = 5
    steps: tuple[Step, ...] = ()
    length: float = 60.0
    calm: float = 30.0
    knobs: Knobs = Knobs()

    def __post_init__(self) -> None:
        check_count("Plan.nodes", self.nodes, 1)
        check_seconds("Plan.length", self.length, finite=True)
        check_seconds("Plan.calm", self.calm, finite=True)
        for step in self.steps:
            if not 0 <= step.at <= self.length:
                refuse(f"{step.kind}.at", step.at, f"a time in the plan, 0 to {self.length:g} seconds")
            for name in step.nodes:
                check_choice(f"a node of {step.kind}", name, self.names)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return tuple(f"node-{number}" for number in range(1, self.nodes + 1))

    def __str__(self) -> str:
        head = f"Plan(seed={self.seed}, nodes={self.nodes}, length={self.length:g}, calm={self.calm:g}, knobs={self.knobs}"
        return "\n".join([f"{head}, steps=(", *(f"    {step}," for step in self.steps), "))"])


class _FaultGenerator:
    """Draws random faults. At least two nodes stay up to create load."""

    def __init__(self, rng: random.Random, names: tuple[str, ...], longest: float) -> None:
        self.rng, self.names, self.longest = rng, names, longest
        self.away: dict[str, float] = {}  # time until which a node is away

    def absence(self, kind: Callable[[float, str, float], Step], at: float, longer_by: float = 0.0) -> Step:
        here = [name for name in self.names if self.away.get(name, 0.0) < at]
        if len(here) <= 2:
            return faults.Restart(at, self.node())
        node, seconds = self.rng.choice(here), round(longer_by + self.seconds(), 2)
        self.away[node] = at + seconds
        return kind(at, node, seconds)

    def long_pause(self, at: float) -> Step:
        offline = round(self.rng.uniform(0.0, self.longest), 2)
        return self.absence(partial(faults.LongPause, offline=offline), at, LONG_PAUSE)

    def skew(self, at: float) -> Step:
        jump = self.rng.choice((0.0, round(self.rng.uniform(-3_600, 3_600), 1)))
        return faults.Skew(at, self.node(), jump, round(self.rng.uniform(-0.05, 0.05), 3), self.seconds())

    def partition(self, at: float) -> Step:
        names = self.rng.sample(self.names, len(self.names))
        sides = [names[: (cut := self.rng.randrange(1, len(names)))], names[cut:]]
        if len(sides[1]) > 1 and self.rng.random() < 0.25:
            sides[1:] = [sides[1][: (cut := self.rng.randrange(1, len(sides[1])))], sides[1][cut:]]
        return faults.Partition(at, tuple(tuple(sorted(side)) for side in sides), self.seconds())

    def slow(self, at: float) -> Step:
        minimum = round(self.rng.uniform(0.01, 0.5), 3)
        delay = minimum, round(minimum + self.rng.uniform(0.0, 0.5), 3)
        return faults.Slow(at, *self.two(), delay, self.rng.choice((8_000.0, 64_000.0, 1e9)), self.seconds())

    def slow_reader(self, at: float) -> Step:
        window, rate = self.rng.choice((64, 512, 4_096)), self.rng.choice((4_000.0, 20_000.0))
        return faults.SlowReader(at, self.node(), window, rate, self.seconds())

    def node(self) -> str:
        return self.rng.choice(self.names)

    def two(self) -> tuple[str, str]:
        one, other = self.rng.sample(self.names, 2)
        return one, other

    def seconds(self) -> float:
        """A random duration; short ones are more frequent."""
        return round(0.1 + (self.longest - 0.1) * self.rng.random() ** 2, 2)


MAKERS: Final[dict[type[Step], Callable[[_FaultGenerator, float], Step]]] = {
    faults.Crash: lambda draw, at: draw.absence(faults.Crash, at),
    faults.Kill: lambda draw, at: draw.absence(faults.Kill, at),
    faults.Restart: lambda draw, at: faults.Restart(at, draw.node()),
    faults.Leave: lambda draw, at: draw.absence(faults.Leave, at),
    faults.Pause: lambda draw, at: draw.absence(faults.Pause, at),
    faults.Skew: _FaultGenerator.skew,
    faults.Partition: _FaultGenerator.partition,
    faults.Isolate: lambda draw, at: faults.Isolate(at, draw.node(), draw.seconds()),
    faults.OneWay: lambda draw, at: faults.OneWay(at, *draw.two(), draw.seconds()),
    faults.Stall: lambda draw, at: faults.Stall(at, *draw.two(), draw.seconds()),
    faults.CutAtByte: lambda draw, at: faults.CutAtByte(at, *draw.two(), draw.rng.choice((0, draw.rng.randrange(3_000)))),
    faults.Slow: _FaultGenerator.slow,
    faults.SlowReader: _FaultGenerator.slow_reader,
    faults.LongPause: _FaultGenerator.long_pause,
    faults.LoseStore: lambda draw, at: faults.LoseStore(at, draw.node(), draw.seconds()),
}
"""Functions that draw a random fault of each kind."""


@dataclass(frozen=True)
class Swarm:
    """Generates random plans.

    Parameters:
        kinds: the possible kinds of faults. The default has all except `LoseStore`, and `LongPause`, which needs a
            ``length`` of about two minutes. The plan of a seed depends on their number and order.
        chance: the probability of each kind to be in a plan.
        nodes: minimum and maximum number of nodes.
        length: minimum and maximum time in which faults occur, in seconds.
        calm: the time for recovery, in seconds.
        pace: minimum and maximum of the mean time between two faults, in seconds.
        longest: the longest duration of a fault, in seconds.

    Examples:
        >>> Swarm().plan(7) == Swarm().plan(7)
        True
    """

    kinds: tuple[type[Step], ...] = tuple(kind for kind in MAKERS if kind not in (faults.LongPause, faults.LoseStore))
    chance: float = 0.5
    nodes: tuple[int, int] = (3, 7)
    length: tuple[float, float] = (60.0, 120.0)
    calm: float = 30.0
    pace: tuple[float, float] = (1.5, 8.0)
    longest: float = 20.0

    def plan(self, seed: int) -> Plan:
        """Generate the plan of a seed."""
        rng = random.Random(f"{seed}:plan")
        nodes = rng.randint(*self.nodes)
        length = round(rng.uniform(*self.length), 1)
        draw = _FaultGenerator(rng, tuple(f"node-{number}" for number in range(1, nodes + 1)), self.longest)
        kinds = [kind for kind in self.kinds if rng.random() < self.chance] or [rng.choice(self.kinds)]
        pace, now, steps = rng.uniform(*self.pace), FORMING, list[Step]()
        while (now := round(now + rng.expovariate(1 / pace), 2)) < length:
            steps.append(MAKERS[rng.choice(kinds)](draw, now))
        return Plan(seed, nodes, tuple(steps), length, self.calm, _draw_knobs(rng))


def _draw_knobs(rng: random.Random) -> Knobs:
    slowest = rng.choice((0.002, 0.002, 0.02, 0.1))
    return Knobs(
        delay=(0.0001, slowest),
        cut=rng.choice((0.0, 0.25, 0.5)),
        window=rng.choice((4_096, 65_536, 65_536)),
        max_frame=rng.choice((1_024, 65_536, 65_536)),
        queue=rng.choice((1 << 18, 1 << 20)),
        stagger=rng.choice((0.0, 0.0, 0.37, 2.0)),
    )


TRIES = 200
"""Default number of attempts."""

MIN_NODES = 3
"""Minimum number of nodes, because two cannot form a majority."""


def shrink(setup: Setup, plan: Plan, *, tries: int = TRIES) -> Plan:
    """Search for the smallest plan that fails in the same way: with the same invariant, or the same class of error.

    Parameters:
        setup: the setup, as for `run_plan`.
        plan: a plan that fails.
        tries: the maximum number of smaller plans to run.

    Raises:
        UsageError: the plan does not fail.

    Examples:
        >>> print(shrink(setup, Swarm().plan(seed=7)))
    """
    failure, attempts = _failure(setup, plan), count(1)
    if failure is None:
        raise UsageError("the plan does not fail, so there is nothing to search for")

    def still_fails(smaller: Plan) -> bool:
        return next(attempts) <= tries and _failure(setup, smaller) == failure

    while (smaller := _simplify(_remove_steps(plan, still_fails), still_fails)) != plan:
        plan = smaller
    return plan


def _failure(setup: Setup, plan: Plan) -> object:
    """The name of the violated invariant, or the classes of another error and its cause; None if the plan does not fail."""
    try:
        run_plan(setup, plan)
    except InvariantError as error:
        return error.invariant
    except Exception as error:  # noqa: BLE001 - any error of the program under test
        return type(error), type(error.__cause__)
    return None


def _remove_steps(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Remove faults in ever smaller groups, until no single one can be removed (delta debugging)."""
    size = len(plan.steps)
    while size:
        for start in reversed(range(0, len(plan.steps), size)):
            smaller = replace(plan, steps=plan.steps[:start] + plan.steps[start + size :])
            if len(smaller.steps) < len(plan.steps) and fails(smaller):
                plan = smaller
        size = min(size // 2, len(plan.steps))
    return plan


def _simplify(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Try to use default settings, fewer nodes and less time. Each simplification is tried once."""

    def attempt(smaller: Plan) -> Plan:
        return smaller if smaller != plan and fails(smaller) else plan

    for each in fields(Knobs):
        usual: dict[str, Any] = {each.name: getattr(Knobs(), each.name)}
        plan = attempt(replace(plan, knobs=replace(plan.knobs, **usual)))
    for _ in range(4):
        if plan.nodes > MIN_NODES and not any(plan.names[-1] in step.nodes for step in plan.steps):
            plan = attempt(replace(plan, nodes=plan.nodes - 1))
    end = max((step.at + (step.lasts if step.lasts < inf else 0.0) for step in plan.steps), default=0.0)
    return attempt(replace(plan, length=min(plan.length, end + 1.0)))


LEAVE_TIMEOUT = 60.0
"""Seconds in which all nodes must have left at the end."""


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
        figures: the figures of the invariants.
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
        """Run a program on each node while the block is active. Call `play` and `calm` inside.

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
        undo = step.begin(Stage(self._nodes, self.sim.network, self.heal, self.inject))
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
        """The results so far."""
        figures, endings = self.observer.report(), tuple(self._nodes.endings)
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

    deadline = plan.length + plan.calm + 2 * LEAVE_TIMEOUT
    call = f"run_plan({getattr(setup, '__qualname__', repr(setup))}, {plan})"
    result = run_scenario(call, scenario, plan.seed, trace=trace, deadline=deadline, quiet=not trace)
    return result.value.report(seconds=result.seconds, steps=result.steps, digest=result.digest, bytes=result.network.bytes)
