"""Clusters on simulated hosts, for tests that start nodes, cause faults, and check the views of the members."""

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio

from casty_trio import ClusteredActorSystem
from casty_trio.actors import Env
from casty_trio.events import MemberStatus
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.internals import runtime_of

NAME = "shop"
PORT = 2_000


class Cluster:
    """Nodes ``n1``, ``n2``, ... of one cluster.

    Attributes:
        systems: the running systems by node name.
        errors: the exception of each system that has ended, or ``None``, by node name.
    """

    def __init__(self, sim: Simulation, nursery: trio.Nursery, seeds: Sequence[str], keywords: dict[str, Any]) -> None:
        self.sim = sim
        self.systems: dict[str, ClusteredActorSystem] = {}
        self.errors: dict[str, BaseException | None] = {}
        self._nursery = nursery
        self._seeds = [(seed, PORT) for seed in seeds]
        self._keywords = keywords
        self._changed = trio.Event()

    def start(self, *names: str, **keywords: Any) -> None:
        """Start nodes, each on its own host. ``on_start`` is called with each system as soon as it has started."""
        for name in names:
            self._nursery.start_soon(self._run, name, {**self._keywords, **keywords})

    async def _run(self, name: str, keywords: dict[str, Any]) -> None:
        async def program(env: Env, _: str) -> None:
            arguments = {"seed_nodes": self._seeds, "insecure": True, **keywords}
            on_start = arguments.pop("on_start", None)
            async with ClusteredActorSystem(NAME, name, PORT, name, env=env, **arguments) as system:
                if on_start is not None:
                    on_start(system)
                self.systems[name] = system
                await self.sim.host(name).wait_terminated()

        error: Exception | None = None
        try:
            await self.sim.host(name).run(program)
        except Exception as exception:  # noqa: BLE001 - tests check it
            error = exception
        finally:
            self.systems.pop(name, None)
        self.errors[name] = error
        self._changed.set()
        self._changed = trio.Event()

    async def wait_started(self, name: str) -> ClusteredActorSystem:
        """Wait until the system of a node has started, and return it."""
        while name not in self.systems:  # noqa: ASYNC110 - virtual time costs nothing
            await trio.sleep(0.01)
        return self.systems[name]

    async def wait_ended(self, name: str) -> BaseException | None:
        """Wait until the system of a node has ended, and return its exception."""
        while name not in self.errors:
            await self._changed.wait()
        return self.errors[name]

    async def form(self, *names: str, **keywords: Any) -> float:
        """Start nodes, and wait until they have formed a cluster. Return the virtual seconds that this took."""
        self.start(*names, **keywords)
        return await self.wait_formed(*names)

    async def wait_formed(self, *names: str, within: float = 30.0) -> float:
        """Wait until exactly these nodes are up in the view of each of them. Return the virtual seconds that this took."""
        start = trio.current_time()
        with trio.fail_after(within):
            while not self.agreed(*names):  # noqa: ASYNC110 - no single event covers several systems
                await trio.sleep(0.05)
        return trio.current_time() - start

    def agreed(self, *names: str) -> bool:
        """Whether exactly these nodes are members, and all are up, in the view of each of them."""
        for name in names:
            system = self.systems.get(name)
            if system is None or not runtime_of(system).running or not system.cluster_state.converged:
                return False
            up = sorted(member.node_id for member in system.members if member.status == MemberStatus.UP)
            if up != sorted(names) or len(system.members) != len(names):
                return False
        return True

    def leaders(self, *names: str) -> set[str]:
        """Return the leaders in the views of these nodes."""
        return {leader.node_id for name in names if (leader := self.systems[name].leader) is not None}

    def split(self, one: Sequence[str], other: Sequence[str]) -> None:
        """Stall all connections between two groups, without closing them."""
        for a in one:
            for b in other:
                self.sim.network.set_conditions(Conditions(stalled=True), between=(a, b))

    def heal(self, one: Sequence[str], other: Sequence[str]) -> None:
        """Let messages pass between two groups again."""
        for a in one:
            for b in other:
                self.sim.network.set_conditions(Conditions(), between=(a, b))


@asynccontextmanager
async def cluster(sim: Simulation, *seeds: str, **keywords: Any) -> AsyncGenerator[Cluster]:
    """Provide a cluster. Its nodes end with the block."""
    async with trio.open_nursery() as nursery:
        yield Cluster(sim, nursery, seeds or ("n1",), keywords)
        nursery.cancel_scope.cancel()


def run(scenario: Callable[[Simulation], Any], seed: int = 1) -> None:
    """Run a scenario, and ignore its result."""
    simulate(scenario, seed)
