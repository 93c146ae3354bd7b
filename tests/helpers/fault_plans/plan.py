"""Plans of simulated runs: the size of the cluster, its settings and its faults. `run_plan` carries one out.

`Swarm` generates a plan from a seed. It includes each kind of fault or leaves it out at random, so seeds differ in the
combination of faults, not only in their times.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from casty_trio._base.settings import LinkSettings
from casty_trio._base.validation import check_choice, check_count, check_seconds, refuse
from casty_trio.testing._network import Conditions
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.faults import Step

FORMING: Final = 10.0
"""Earliest time of a fault, in seconds, so that the cluster has formed."""

LONG_PAUSE: Final = 50.0
"""Minimum seconds of a random `LongPause`. A lease of 40 seconds can be acquired and expire within this time."""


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

    def __init__(self, rng: random.Random, names: tuple[str, ...], max_duration: float) -> None:
        self.rng = rng
        self.names = names
        self.max_duration = max_duration
        self.away: dict[str, float] = {}  # time until which a node is away

    def absence(self, kind: Callable[[float, str, float], Step], at: float, longer_by: float = 0.0) -> Step:
        here = [name for name in self.names if self.away.get(name, 0.0) < at]
        if len(here) <= 2:
            return faults.Restart(at, self.node())
        node = self.rng.choice(here)
        seconds = round(longer_by + self.seconds(), 2)
        self.away[node] = at + seconds
        return kind(at, node, seconds)

    def long_pause(self, at: float) -> Step:
        offline = round(self.rng.uniform(0.0, self.max_duration), 2)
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
        window = self.rng.choice((64, 512, 4_096))
        rate = self.rng.choice((4_000.0, 20_000.0))
        return faults.SlowReader(at, self.node(), window, rate, self.seconds())

    def cuts(self, until: float) -> Iterator[Step]:
        """Series of cuts between two nodes. The later ones hit the next handshake, or the tells that are sent again."""
        at = FORMING
        while (at := round(at + self.rng.expovariate(0.5), 2)) < until - 1:
            ends = self.two()
            for number in range(self.rng.choice((1, 2, 3))):
                source, target = self.rng.sample(ends, 2)
                yield faults.CutAtByte(round(at + 0.15 * number, 2), source, target, self.rng.randrange(1, 1_500))

    def node(self) -> str:
        return self.rng.choice(self.names)

    def two(self) -> tuple[str, str]:
        one, other = self.rng.sample(self.names, 2)
        return one, other

    def seconds(self) -> float:
        """A random duration; short ones are more frequent."""
        return round(0.1 + (self.max_duration - 0.1) * self.rng.random() ** 2, 2)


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
        max_duration: the longest duration of a fault, in seconds.
        cuts: the probability that a plan also breaks a connection about once a second.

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
    max_duration: float = 20.0
    cuts: float = 0.0

    def plan(self, seed: int) -> Plan:
        """Generate the plan of a seed."""
        rng = random.Random(f"{seed}:plan")
        nodes = rng.randint(*self.nodes)
        length = round(rng.uniform(*self.length), 1)
        draw = _FaultGenerator(rng, tuple(f"node-{number}" for number in range(1, nodes + 1)), self.max_duration)
        kinds = [kind for kind in self.kinds if rng.random() < self.chance] or [rng.choice(self.kinds)]
        pace = rng.uniform(*self.pace)
        now = FORMING
        steps = list[Step]()
        while (now := round(now + rng.expovariate(1 / pace), 2)) < length:
            steps.append(MAKERS[rng.choice(kinds)](draw, now))
        knobs = _draw_knobs(rng)
        if rng.random() < self.cuts:
            steps = sorted([*steps, *draw.cuts(length)], key=lambda step: step.at)
        return Plan(seed, nodes, tuple(steps), length, self.calm, knobs)

    def with_option(self, name: str, text: str) -> Swarm:
        """Return a swarm whose plans all have the value ``text`` for an option. Only subclasses draw options."""
        raise SystemExit(f"this swarm draws no options, so it cannot set {name}={text}")

    def required_figures(self) -> Iterable[str]:
        """The figures that must be above 0 in the totals of a long run."""
        return ()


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
