"""Workflows whose steps record where and when they run, and simulated nodes that serve them."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, Queue, Workflow, WorkflowHandle, step
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from casty_trio.workflows import WorkflowContext
from tests.cluster.membership.simulated_clusters import NAME, Cluster, cluster


class Start(NamedTuple):
    """The start of an attempt. ``at`` is the time of the event loop."""

    name: str
    node: str
    attempt: int
    at: float


@dataclass
class Count:
    value: int = 0


class Tally(Entity[Count], num_shards=4):
    async def add(self) -> int:
        self.state.value += 1
        return self.state.value


class Chores:
    """A workflow class with its effects. Its argument has the seconds of each step. ``options`` are those of the step.

    Attributes:
        errors: the steps of these workflows raise the error after their seconds.
        then: each step awaits it at its end.
        finished: the name of the workflow of each step that has returned.
    """

    def __init__(self, queue: Queue | None = None, name: str = "Chore", **options: Any) -> None:
        self.starts: list[Start] = []
        self.finished: list[str] = []
        self.errors: dict[str, Exception] = {}
        self.then: Callable[[WorkflowContext], Awaitable[object]] | None = None
        perform = self._perform

        class Chore(Workflow[list[float], None], name=name, queue=queue):
            async def run(self, steps: list[float]) -> None:
                for seconds in steps:
                    await self.work(seconds)

            @step(**options)
            async def work(self, seconds: float) -> None:
                await perform(self.ctx, seconds)

        self.cls: type[Workflow[list[float], None]] = Chore

    async def _perform(self, ctx: WorkflowContext, seconds: float) -> None:
        system: Any = ctx.system
        self.starts.append(Start(ctx.id, system.node_id, ctx.attempt, anyio.current_time()))
        await anyio.sleep(seconds)
        if ctx.id in self.errors:
            raise self.errors[ctx.id].with_traceback(None)
        if self.then is not None:
            await self.then(ctx)
        self.finished.append(ctx.id)

    def serve_on(self, system: ClusteredActorSystem) -> None:
        system.serve(self.cls)

    async def start(
        self, caller: ClusteredActorSystem | ClusterClient, name: str, *steps: float, **options: Any
    ) -> WorkflowHandle[list[float], None]:
        handle = caller.workflow(self.cls, name)
        await handle.start([float(each) for each in steps or [0]], **options)
        return handle

    @property
    def names(self) -> list[str]:
        return [each.name for each in self.starts]

    @property
    def nodes(self) -> list[str]:
        return [each.node for each in self.starts]

    async def wait_started(self, count: int) -> None:
        await eventually(lambda: len(self.starts) >= count)

    async def wait_finished(self, count: int) -> None:
        await eventually(lambda: len(self.finished) >= count)


async def eventually(is_true: Callable[[], object], within: float = 120) -> None:
    with anyio.fail_after(within):
        while not is_true():  # noqa: ASYNC110 - the effects come from threads and processes, too
            await anyio.sleep(0.05)


@asynccontextmanager
async def workers(
    sim: Simulation, serve: Callable[[ClusteredActorSystem], None], *names: str, **keywords: Any
) -> AsyncGenerator[tuple[Cluster, ClusterClient]]:
    """Run nodes that find each other in a store, and a client that has this store."""
    store = MemoryStore()
    async with cluster(sim, store=store, seed_nodes=None, on_start=serve, **keywords) as nodes:
        await nodes.form(*names)
        async with ClusterClient(system_name=NAME, store=store, env=sim.env("client")) as client:
            yield nodes, client


async def add_node(nodes: Cluster, name: str, **keywords: Any) -> None:
    names = [*nodes.systems, name]
    nodes.start(name, **keywords)
    await nodes.wait_formed(*names)


async def crash_and_restart(nodes: Cluster, name: str) -> None:
    nodes.sim.host(name).crash(reset=True)
    await restart(nodes, name)


async def restart(nodes: Cluster, name: str) -> None:
    """Wait until a node has ended, and start it again."""
    await nodes.wait_ended(name)
    del nodes.errors[name]
    nodes.start(name)
