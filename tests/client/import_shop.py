"""Workflows, and a simulated node and clients that share a store."""

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, Queue, Workflow, step
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from casty_trio.testing._simulation import SimulatedEnv

runs: list[str] = []


class Import(Workflow[str, str]):
    @step
    async def load(self, name: str) -> None:
        runs.append(name)

    async def run(self, name: str) -> str:
        await self.load(name)
        return name


class Queued(Import, queue=Queue(limit=1)):
    pass


class Brief(Import, retention=0.1):
    pass


class Inbox(Workflow[None, list[int]]):
    async def run(self, _: None) -> list[int]:
        return [await self.ctx.receive(int), await self.ctx.receive(int)]


class Counting(Entity[list[int]], num_shards=7):
    async def add(self) -> int:
        self.state.append(1)
        return len(self.state)


class Shop:
    """A store, and a host on which a node can run."""

    def __init__(self, sim: Simulation, nursery: trio.Nursery) -> None:
        self.sim, self.host, self.store = sim, sim.host("node"), MemoryStore()
        self._nursery = nursery

    async def start_node(self, *, serves_after: float = 0.0, **options: Any) -> None:
        async def program(env: SimulatedEnv, _: str) -> None:
            async with ClusteredActorSystem("shop", store=self.store, env=env, **options) as node:
                await trio.sleep(serves_after)
                for cls in (Import, Queued, Brief, Inbox, Counting):
                    node.serve(cls)
                await node.wait_for(1, timeout=60)
                has_joined.set()
                await self.host.wait_terminated()

        has_joined = trio.Event()
        self._nursery.start_soon(self.host.run, program)
        await has_joined.wait()

    async def stop_node(self, how: str = "terminate") -> None:
        self.host.terminate() if how == "terminate" else self.host.crash(reset=how == "kill")
        await self.host.wait_ended()

    async def leave_traces(self, how: str = "terminate") -> None:
        await self.start_node()
        await self.stop_node(how)

    def client(self, name: str = "shop", **options: Any) -> ClusterClient:
        return ClusterClient(system_name=name, store=self.store, env=self.sim.env("web"), **options)


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(shop: int, **arguments: Any) -> None:
        async def scenario(sim: Simulation) -> None:
            async with trio.open_nursery() as nursery:
                await test(Shop(sim, nursery), **arguments)
                nursery.cancel_scope.cancel()

        runs.clear()
        simulate(scenario, seed=shop)

    marked: Callable[..., None] = pytest.mark.parametrize("shop", [1])(run)  # the seed, which `run` replaces by a `Shop`
    return marked
