"""Nodes of a simulated cluster, and the observer that checks invariants while they run.

`Nodes` runs the program of each node on its own `SimulatedHost`. If a program returns or raises an expected error, it
is started again after a delay, as a process manager would do. Other errors fail the run.

`Observer` receives the events of all systems synchronously and passes them to each `Invariant`. It never raises into
the code under test: the first violation is stored and ends the run. It ignores crashed programs, because a real crashed
process does nothing more.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Literal, TypeVar

import trio

from casty_trio._actors.runtime import ActorRuntime
from casty_trio._base.interfaces.events import ActorStarted, ActorStopped, Event
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.ref import ActorRef
from casty_trio._node.system import ActorSystem
from casty_trio.testing._failures import InvariantError, NodeFailedError
from casty_trio.testing._simulation import NodeProgram, SimulatedHost

if TYPE_CHECKING:
    from casty_trio.testing._simulation import Simulation


Change = Literal["started", "crashed", "paused", "resumed", "told to leave", "ended"]
"""A change in the life of a node."""


@dataclass(frozen=True, slots=True)
class Ending:
    """The end of a node's program.

    Parameters:
        node: the name of the node.
        at: the virtual time in seconds.
        how: whether the program crashed, left when it was told to, returned by itself, or raised an error.
        error: the exception, if there is one.
    """

    node: str
    at: float
    how: Literal["crashed", "left", "returned", "raised"]
    error: Exception | None = None


class _Node:
    def __init__(self, host: SimulatedHost) -> None:
        self.host = host
        self.wanted = False
        self.changed = trio.lowlevel.ParkingLot()
        self.leaving = False


class Nodes:
    """The nodes of a simulated cluster. `Bench.nodes` creates them.

    Parameters:
        sim: the simulation that contains them.
        names: their names.
        program: the program that each node runs.
        observer: gets each change of a node, and unexpected errors.
        expected: the errors with which a program may end.
        revive: the seconds until a node is restarted whose program has ended by itself; ``math.inf`` is never.

    Attributes:
        sim: the simulation that contains them.
        names: their names.
        endings: the ends of programs so far, in order.
    """

    def __init__(
        self,
        sim: Simulation,
        names: Sequence[str],
        program: NodeProgram,
        observer: Observer,
        *,
        expected: tuple[type[Exception], ...],
        revive: float,
    ) -> None:
        self.sim: Simulation = sim
        self.names: tuple[str, ...] = tuple(names)
        self.endings: list[Ending] = []
        self._program = program
        self._expected = expected
        self._revive = revive
        self._observer = observer
        self._nodes = {name: _Node(sim.host(name)) for name in names}

    @asynccontextmanager
    async def run(self, stagger: float = 0.0) -> AsyncGenerator[Nodes]:
        """Start all nodes, and keep them running until they are crashed or told to leave.

        Parameters:
            stagger: the maximum number of seconds between two starts.
        """
        rng = self.sim.rng("stagger")
        async with trio.open_nursery() as nursery:
            for name in self.names:
                nursery.start_soon(self._live, name)
            nursery.start_soon(self._start_all, rng.sample(self.names, len(self.names)), stagger)
            try:
                yield self
            finally:
                nursery.cancel_scope.cancel()

    def host(self, name: str) -> SimulatedHost:
        """The machine of a node."""
        return self._nodes[name].host

    @property
    def live(self) -> tuple[str, ...]:
        """The names of the running nodes, including paused ones."""
        return tuple(name for name, node in self._nodes.items() if node.host.alive)

    @property
    def awake(self) -> tuple[str, ...]:
        """The names of the running nodes that are not paused."""
        return tuple(name for name in self.live if not self._nodes[name].host.paused)

    def is_leaving(self, name: str) -> bool:
        """Whether a node was told to leave."""
        return self._nodes[name].leaving

    def start(self, name: str) -> None:
        """Start a node, after its current program has ended."""
        self._want(name, wanted=True)

    def crash(self, name: str, *, reset: bool = False) -> bool:
        """Crash a node, which stays down until `start`. Returns whether it was running.

        With ``reset``, only the process dies, so its connections are reset. Otherwise the whole machine stops replying.
        """
        node = self._nodes[name]
        if not node.host.alive:
            return False
        self._want(name, wanted=False)
        self._observer.change(name, "crashed", "its process is killed" if reset else "its machine is off")
        node.host.crash(reset=reset)
        return True

    def leave(self, name: str) -> bool:
        """Ask the program of a node to end, as SIGTERM does. The node stays down until `start`.

        Returns False if it was not running, or was leaving already.
        """
        node = self._nodes[name]
        if not node.host.alive or node.leaving:
            return False
        self._want(name, wanted=False)
        node.leaving = True
        self._observer.change(name, "told to leave", "")
        node.host.terminate()
        return True

    def pause(self, name: str) -> bool:
        """Pause a node until it is resumed. Returns whether it was running."""
        if name not in self.awake:
            return False
        self._nodes[name].host.pause()
        self._observer.change(name, "paused", "")
        return True

    def resume(self, name: str) -> None:
        """Let a paused node go on."""
        host = self.host(name)
        if host.paused:
            self._observer.change(name, "resumed", "")
            host.resume()

    def restore(self) -> None:
        """Start all nodes and resume the paused ones."""
        for name in self.names:
            self.resume(name)
            self.start(name)

    async def stop(self) -> None:
        """Tell all nodes to leave, and wait until they have. No node is started afterwards."""
        for name in self.names:
            self._want(name, wanted=False)
            self.leave(name)
        for node in self._nodes.values():
            await node.host.wait_ended()

    def _want(self, name: str, *, wanted: bool) -> None:
        node = self._nodes[name]
        node.wanted = wanted
        node.changed.unpark_all()

    async def _start_all(self, names: Iterable[str], stagger: float) -> None:
        for name in names:
            self.start(name)
            await trio.sleep(self.sim.rng("stagger").uniform(0, stagger))

    async def _live(self, name: str) -> None:
        node = self._nodes[name]
        while True:
            while not node.wanted:
                await node.changed.park()
            node.leaving = False
            self._observer.change(name, "started", "")
            ending = await self._run_once(name, node)
            self.endings.append(ending)
            why = "" if ending.error is None else f": {type(ending.error).__name__}: {ending.error}"
            self._observer.change(name, "ended", f"it {'was ' if ending.how == 'crashed' else ''}{ending.how}{why}")
            if ending.how == "raised" and not isinstance(ending.error, self._expected):
                failure = NodeFailedError(f"the program of {name} failed at {ending.at:.6f} s{why}")
                failure.__cause__ = ending.error
                self._observer.fail(failure)
            if ending.how in ("returned", "raised"):
                with trio.move_on_after(self._revive):
                    while node.wanted:
                        await node.changed.park()

    async def _run_once(self, name: str, node: _Node) -> Ending:
        crashes = node.host.crashes
        try:
            error = await node.host.run(self._program)
        except Exception as raised:  # noqa: BLE001 - `_live` decides whether the run fails
            return Ending(name, trio.current_time(), "raised", raised)
        if node.host.crashes > crashes:
            return Ending(name, trio.current_time(), "crashed", error)
        return Ending(name, trio.current_time(), "left" if node.leaving else "returned")


class EventRef(ActorRef[Event]):
    """A ref that passes the events of a system to a function, in the call that publishes them.

    Parameters:
        name: the name of the node.
        listener: the function.
    """

    __slots__ = ("_address", "_listener")

    def __init__(self, name: str, listener: Callable[[Event], object]) -> None:
        self._address = ActorAddress("observer", f"/{name}")
        self._listener = listener

    @property
    def address(self) -> ActorAddress:
        return self._address

    def _tell_now(self, message: Event) -> None:
        self._listener(message)

    async def send(self, message: Event) -> None:
        self._listener(message)
        await trio.lowlevel.checkpoint()


I = TypeVar("I", bound="Invariant")  # noqa: E741 - an invariant


@dataclass(slots=True, eq=False)
class Life:
    """One run of a node's system, from its start to its end or crash.

    Parameters:
        node: the name of the node.
        uid: the uid of its system at the start.
        system: its system.
        since: the time of the start.
        until: the time of the end or crash; infinity while the node runs.
        crashed: whether it crashed.
    """

    node: str
    uid: int
    system: ActorSystem
    since: float
    until: float = inf
    crashed: bool = False

    @property
    def runtime(self) -> ActorRuntime:
        """The internals of the system."""
        return self.system._runtime  # pyright: ignore[reportPrivateUsage] # the observer looks behind the public object


class Invariant:
    """A condition that must hold during the whole run. Override the methods that you need, and call `fail` on a violation.

    Attributes:
        name: the name in reports.
        observer: the observer that calls the invariant.
    """

    name: str = "an invariant"
    observer: Observer

    def bind(self, observer: Observer) -> None:
        """Called when the invariant is added to an observer."""
        self.observer = observer

    def on_event(self, life: Life, event: Event) -> None:
        """Called when a system publishes an event."""

    def on_change(self, node: str, change: Change) -> None:
        """Called when a node starts, crashes, pauses, resumes, is asked to leave, or ends."""

    def poll(self) -> None:
        """Called once per virtual second."""

    def at_rest(self) -> Awaitable[None] | None:
        """Called when all faults have ended and the cluster has had time to recover. A second later, all nodes leave.

        It may be a coroutine function, to ask actors for their state: ``await self.observer.living()[0].system.ask(...)``.
        """
        return None

    def finish(self) -> None:
        """Called after all nodes have ended."""

    def fail(self, seen: str, node: str = "") -> None:
        """Report a violation, which ends the run.

        Parameters:
            seen: a description of what was observed.
            node: the node where it was observed; empty if it concerns all.
        """
        self.observer.fail(InvariantError(self.name, node, trio.current_time(), seen))

    def report(self) -> Mapping[str, float]:
        """Return statistics by name, such as the number of checks.

        They appear in ``figures`` of the result of `run_plan`.
        """
        return {}


RECORDS = 60
"""Number of records that are printed after a failure."""

MAX_RECORD_LENGTH = 200
"""Maximum number of characters of a printed record."""


def _shorten(what: object) -> str:
    text = what if isinstance(what, str) else repr(what)
    return text if len(text) <= MAX_RECORD_LENGTH else f"{text[: MAX_RECORD_LENGTH - 3]}..."


class Observer:
    """Receives the events of all nodes and passes them to the invariants. `Bench.observer` is one.

    Parameters:
        fail: called with the first violation.

    Attributes:
        invariants: the invariants.
        lives: each start of a node that was attached, by its uid.
        healed_at: the time at which the last fault ended; infinity before.
    """

    nodes: Nodes

    def __init__(self, fail: Callable[[Exception], object]) -> None:
        self.invariants: list[Invariant] = []
        self.lives: dict[int, Life] = {}
        self.healed_at: float = inf
        self._fail = fail
        self._records: deque[tuple[float, str, object]] = deque(maxlen=RECORDS)
        self._living: dict[str, Life] = {}
        self._steady_since: dict[str, float] = {}  # time since which a node has run without a pause

    def add(self, invariant: I) -> I:
        """Add an invariant and return it."""
        invariant.bind(self)
        self.invariants.append(invariant)
        return invariant

    def attach(self, node: str, system: ActorSystem) -> Life:
        """Observe the system of a node. Its program calls this as soon as the system is open."""
        uid = system._runtime.uid  # pyright: ignore[reportPrivateUsage] # as above
        life = self.lives[uid] = self._living[node] = Life(node, uid, system, trio.current_time())
        system.event_stream.subscribe(EventRef(node, lambda event: self._pass_on(life, event)), Event)
        self.note(node, f"uid {life.uid}")
        return life

    def living(self) -> tuple[Life, ...]:
        """The running nodes, in order of their names."""
        return tuple(life for _, life in sorted(self._living.items()))

    def living_as(self, uid: int) -> Life | None:
        """The running node whose system has this uid now. The uid changes when a node joins a cluster again."""
        return next((life for life in self.living() if life.runtime.uid == uid), None)

    def life_of(self, node: str) -> Life | None:
        """The running node with this name."""
        return self._living.get(node)

    def has_not_crashed(self, node: str) -> bool:
        """Whether the program of a node runs. Invariants ignore a crashed program, which still runs while it unwinds."""
        return self.nodes.host(node).alive

    def undisturbed(self, one: str, other: str) -> float:
        """The seconds for which two nodes have run without a pause or a network fault between them."""
        since = max(self._steady_since.get(one, inf), self._steady_since.get(other, inf))
        if one != other:
            network = self.nodes.sim.network
            since = max(since, network.fair_since(one, other), network.fair_since(other, one))
        return trio.current_time() - since

    def note(self, node: str, what: object) -> None:
        """Add ``what`` to the log that is printed after a failure. ``node`` is empty if it concerns no single node."""
        self._records.append((trio.current_time(), node, what))

    def describe_records(self) -> str:
        """Format the latest events and notes of the run in order of time, for the report of a failure."""
        return "\n".join(f"{at:.6f} {node or 'all'}: {_shorten(what)}" for at, node, what in self._records)

    def fail(self, error: Exception) -> None:
        """End the run with an error."""
        self._fail(error)

    def change(self, node: str, change: Change, details: str) -> None:
        """Record that a node has started, crashed, paused or the like, and notify the invariants.

        ``details`` is added to the line in the log that is printed after a failure.
        """
        self.note(node, f"{change}{f', {details}' if details else ''}")
        if change in ("started", "resumed"):
            self._steady_since[node] = trio.current_time()
        elif change != "told to leave":
            self._steady_since[node] = inf
        if change in ("crashed", "ended"):
            life = self._living.pop(node, None)
            if life is not None:
                life.until = trio.current_time()
                life.crashed = change == "crashed"
        for invariant in self.invariants:
            invariant.on_change(node, change)

    def poll(self) -> None:
        for invariant in self.invariants:
            invariant.poll()

    async def at_rest(self) -> None:
        for invariant in self.invariants:
            checks = invariant.at_rest()
            if checks is not None:
                await checks

    def finish(self) -> None:
        for invariant in self.invariants:
            invariant.finish()

    def report(self) -> dict[str, float]:
        """Return the statistics that all invariants report, by name."""
        return {name: value for invariant in self.invariants for name, value in invariant.report().items()}

    def _pass_on(self, life: Life, event: Event) -> None:
        if life.until < inf:
            return
        if not isinstance(event, (ActorStarted, ActorStopped)):  # too frequent to be useful
            self.note(life.node, event)
        try:
            for invariant in self.invariants:
                invariant.on_event(life, event)
        except Exception as error:  # noqa: BLE001 - it must not reach the actor that has published the event
            self.fail(error)
