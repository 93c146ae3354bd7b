"""The nodes of a simulated cluster.

`Nodes` runs the program of each node on its own `SimulatedHost`. If a program returns or raises an expected error, it
is started again after a delay, as a process manager would do. Other errors fail the run.
"""

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import trio

from casty_trio.errors import CastyError
from casty_trio.testing._simulation import NodeProgram, SimulatedHost

if TYPE_CHECKING:
    from casty_trio.testing._simulation import Simulation
    from tests.helpers.fault_plans.observer import Observer


Change = Literal["started", "crashed", "paused", "resumed", "told to leave", "ended"]
"""A change in the life of a node."""


class NodeFailedError(CastyError):
    """The program of a simulated node ended with an unexpected error, which is the cause."""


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
