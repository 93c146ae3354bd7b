"""Faults that a `Plan` injects into a simulated cluster.

Each fault is a frozen value with a start time, a target and a duration, so plans can be printed, compared and shrunk.
Times are virtual seconds since the start of the run. A fault without a duration lasts until the plan heals everything.
A clock has only one drift at a time: a new one replaces the current one, and ends when the duration of either is over.

To add a kind of fault, write a subclass of `Step` here. If random plans should have it, add a function that draws it to
`MAKERS` in plan.py. Another kind in the default of `Swarm.kinds` changes the plan of every seed. Then check that the
bugs in tests/sim/planted.py are still found, with ``nox -s faults -- planted``.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from errno import ECONNREFUSED
from itertools import permutations
from math import inf
from typing import TYPE_CHECKING

import trio

from casty_trio.testing._network import Conditions, Network, SimulatedStream, Undo, Way, do_nothing, stall

if TYPE_CHECKING:
    from tests.helpers.fault_plans.nodes import Nodes


@dataclass(frozen=True, slots=True)
class Stage:
    """The parts of a `Bench` that faults act on.

    Parameters:
        nodes: the nodes.
        network: the network between them.
        heal: ends all active faults.
        inject: starts another fault, which ends by itself.
    """

    nodes: Nodes
    network: Network
    heal: Callable[[], None]
    inject: Callable[[Step], object]


@dataclass(frozen=True)
class Step(ABC):
    """Base class of all faults.

    Parameters:
        at: the start in virtual seconds.
    """

    at: float

    @property
    def kind(self) -> str:
        """The name under which the fault is counted."""
        return type(self).__name__

    @property
    def lasts(self) -> float:
        """The duration in seconds."""
        return float(getattr(self, "seconds", inf))

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes in the fields ``node``, ``source``, ``target``, ``one`` and ``other``. Override it for other fields."""
        return tuple(getattr(self, name) for name in ("node", "source", "target", "one", "other") if hasattr(self, name))

    @abstractmethod
    def start(self, stage: Stage) -> Undo | None:
        """Start the fault and return a function that ends it; None if the fault has no effect now."""


@dataclass(frozen=True)
class NodeFault(Step):
    """Base class of faults at one node.

    Parameters:
        node: the node.
        seconds: the duration. After a `Crash`, `Kill` or `Leave`, it is the time until the restart.
    """

    node: str
    seconds: float = inf


# Faults of nodes


class Crash(NodeFault):
    """Switches the machine of a node off, and on again."""

    def start(self, stage: Stage) -> Undo | None:
        return (lambda: stage.nodes.start(self.node)) if stage.nodes.crash(self.node) else None


class Kill(NodeFault):
    """Kills the process of a node and restarts it. Meanwhile, the machine refuses connections."""

    def start(self, stage: Stage) -> Undo | None:
        return (lambda: stage.nodes.start(self.node)) if stage.nodes.crash(self.node, reset=True) else None


@dataclass(frozen=True)
class Restart(Step):
    """Kills the process of a node and restarts it immediately. A node that is down is started.

    Parameters:
        node: the node.
    """

    node: str

    def start(self, stage: Stage) -> Undo | None:
        stage.nodes.crash(self.node, reset=True)
        stage.nodes.start(self.node)
        return do_nothing


class Leave(NodeFault):
    """Tells a node to leave, and restarts it."""

    def start(self, stage: Stage) -> Undo | None:
        return (lambda: stage.nodes.start(self.node)) if stage.nodes.leave(self.node) else None


class Pause(NodeFault):
    """Suspends the process of a node. A paused node cannot be paused again: the first pause determines the end."""

    def start(self, stage: Stage) -> Undo | None:
        return (lambda: stage.nodes.resume(self.node)) if stage.nodes.pause(self.node) else None


@dataclass(frozen=True)
class LongPause(Pause):
    """Suspends the machine of a node, such as a virtual one, which gets its network back late.

    So the node runs for a while before it learns what the others have decided. In random plans, the pause is longer than a
    lease of 40 seconds.

    Parameters:
        offline: the seconds for which the node is still isolated after the pause.
    """

    offline: float = 0.0

    def start(self, stage: Stage) -> Undo | None:
        resume = super().start(stage)
        if resume is not None:
            stage.inject(Isolate(self.at, self.node, self.seconds + self.offline))
        return resume


class LoseStore(NodeFault):
    """Lets all calls of a `MemoryStore` from one node fail. The node still reaches the other nodes."""

    def start(self, stage: Stage) -> Undo | None:
        return stage.nodes.host(self.node).lose_store()


@dataclass(frozen=True)
class Skew(Step):
    """Sets the clocks of a node wrong.

    Parameters:
        node: the node.
        jump: the jump of the wall clock in seconds.
        drift: the additional seconds per second of both clocks.
        seconds: the duration of the drift.
    """

    node: str
    jump: float = 0.0
    drift: float = 0.0
    seconds: float = inf

    def start(self, stage: Stage) -> Undo | None:
        host = stage.nodes.host(self.node)
        host.skew(self.jump)
        host.drift(self.drift, monotonic=True)
        return lambda: host.drift(0.0, monotonic=True)


# Faults of the network


@dataclass(frozen=True)
class Partition(Step):
    """Splits the network. Nothing arrives between the sides; a node on no side reaches all others.

    Parameters:
        sides: the names of the nodes on each side.
        seconds: the duration.
    """

    sides: tuple[tuple[str, ...], ...]
    seconds: float = inf

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(name for side in self.sides for name in side)

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(self._separates, stall)

    def _separates(self, way: Way) -> bool:
        return any(way[0] in one and way[1] in other for one, other in permutations(self.sides, 2))


class Isolate(NodeFault):
    """Separates one node from all others."""

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(lambda way: self.node in way and way[0] != way[1], stall)


class Firewall(NodeFault):
    """Rejects all packets for one node; see `start_firewall`."""

    def start(self, stage: Stage) -> Undo | None:
        return start_firewall(stage.network, self.node, stage.nodes.names)


def start_firewall(network: Network, node: str, hosts: Iterable[str]) -> Undo:
    """Reset the connections of the other ``hosts`` to ``node``, and refuse their new ones. Its own dials get no reply."""
    connect = network.connect
    is_active = True

    async def connect_through_firewall(source: str, host: str, port: int) -> SimulatedStream:
        if is_active and host == node != source:
            await trio.sleep(0.001)
            raise ConnectionRefusedError(ECONNREFUSED, f"the firewall of {node} rejects the connection")
        return await connect(source, host, port)

    def end() -> None:
        nonlocal is_active
        is_active = False
        end_silence()

    vars(network)["connect"] = connect_through_firewall
    for other in hosts:
        if other != node:
            network.cut(node, other)
    end_silence = network.disturb(lambda way: node in way and way[0] != way[1], stall)
    return end


@dataclass(frozen=True)
class OneWay(Step):
    """Lets nothing arrive in one direction between two nodes.

    Parameters:
        source: the sender.
        target: the receiver.
        seconds: the duration.
    """

    source: str
    target: str
    seconds: float = inf

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(lambda way: way == (self.source, self.target), stall)


@dataclass(frozen=True)
class Stall(Step):
    """Separates two nodes from each other. Other nodes still reach both.

    Parameters:
        one: the first node.
        other: the second node.
        seconds: the duration.
    """

    one: str
    other: str
    seconds: float = inf

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(lambda way: set(way) == {self.one, self.other}, stall)


@dataclass(frozen=True)
class CutAtByte(Step):
    """Breaks the connection that carries the given byte between two nodes, directly after it.

    Parameters:
        source: the sender.
        target: the receiver.
        after: the number of further bytes; 0 breaks all connections between the nodes immediately.
    """

    source: str
    target: str
    after: int = 0

    def start(self, stage: Stage) -> Undo | None:
        stage.network.cut(self.source, self.target, after=self.after)
        return stage.network.mend


@dataclass(frozen=True)
class Slow(Step):
    """Slows the network down between two nodes.

    Parameters:
        one: the first node.
        other: the second node.
        delay: minimum and maximum latency in seconds.
        rate: bandwidth of each direction in bytes per second.
        seconds: the duration.
    """

    one: str
    other: str
    delay: tuple[float, float]
    rate: float = inf
    seconds: float = inf

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(lambda way: set(way) == {self.one, self.other}, self._slow)

    def _slow(self, conditions: Conditions) -> Conditions:
        return replace(conditions, delay=max(conditions.delay, self.delay), rate=min(conditions.rate, self.rate))


@dataclass(frozen=True)
class SlowReader(Step):
    """Lets a node receive slowly and in small pieces.

    Parameters:
        node: the node.
        window: the maximum number of bytes in transit to it, on each connection.
        rate: bandwidth from each other node in bytes per second.
        seconds: the duration.
    """

    node: str
    window: int
    rate: float
    seconds: float = inf

    def start(self, stage: Stage) -> Undo | None:
        return stage.network.disturb(lambda way: way[1] == self.node and way[0] != self.node, self._narrow)

    def _narrow(self, conditions: Conditions) -> Conditions:
        return replace(conditions, window=min(conditions.window, self.window), rate=min(conditions.rate, self.rate))


@dataclass(frozen=True)
class Heal(Step):
    """Ends all active faults: starts and resumes nodes, and restores the network and clocks."""

    def start(self, stage: Stage) -> Undo | None:
        stage.heal()
        return do_nothing
