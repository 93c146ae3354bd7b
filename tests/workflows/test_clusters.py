"""Workflows on several nodes and behind clients: moves and crashes."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.errors import WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.workflows.office import (
    Job,
    Plan,
    result_of,
    taking,
)


@asynccontextmanager
async def offices(sim: Simulation, plan: Plan) -> AsyncGenerator[ClusterClient]:
    async with cluster(sim, "n1", "n2", store=MemoryStore(), on_start=plan.serve_on) as nodes:
        await nodes.form("n1", "n2")
        async with ClusterClient([("n1", PORT), ("n2", PORT)], NAME, env=sim.env("client")) as client:
            yield client


def node_of(job: Job) -> str:
    system: Any = job.ctx.system
    return str(system.node_id)


@pytest.mark.parametrize(("fault", "attempts"), [("leave", ["a", "b", "end"]), ("crash", ["a", "a", "b", "end"])])
def test_workflow_continues_on_the_next_node(fault: str, attempts: list[str]) -> None:
    """F2, F5, F13: a node that leaves lets the step finish, and starts no new one. The client waits meanwhile."""

    async def scenario(sim: Simulation) -> None:
        homes: list[str] = []

        async def end_node(job: Job) -> None:
            homes.append(node_of(job))
            if len(homes) == 1:
                sim.host(homes[0]).terminate() if fault == "leave" else sim.host(homes[0]).crash(reset=True)
            await anyio.sleep(3)

        async def script(job: Job) -> bool:
            try:
                await job.act("a")
                return bool(await job.act("b") != homes[0])
            finally:
                await job.pay("end")

        async def tell_node(job: Job) -> str:
            return node_of(job)

        plan = Plan({"main": script}, {"a": end_node, "b": tell_node})
        async with offices(sim, plan) as client:
            job = client.workflow(Job, "job")
            await job.start("main")
            assert await result_of(job)
        assert (plan.attempts, len(set(plan.call_ids))) == (attempts, 3)

    run(scenario)


def test_workflow_that_ends_its_node_again_and_again_waits_for_resume() -> None:
    """F11: a new process does not try it again, and its neighbours finish."""

    async def scenario(sim: Simulation) -> None:
        store, host = MemoryStore(), sim.host("n1")

        async def crash(job: Job) -> None:
            await anyio.sleep(0.5)
            host.crash(reset=True)
            await anyio.sleep(1)

        async def program(env: Any, name: str) -> None:
            async with ClusteredActorSystem(NAME, name, PORT, name, store=store, env=env) as system:
                system.serve(Job, plan)
                await anyio.sleep_forever()

        async def supervise() -> None:
            while True:
                await host.run(program)

        plan = Plan(
            {"main": lambda job: job.act("a"), "healthy": lambda job: job.act("slow")}, {"a": crash, "slow": taking(10)}
        )
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(supervise)
            async with ClusterClient(system_name=NAME, store=store, env=sim.env("client")) as client:
                job = client.workflow(Job, "job")
                neighbours = [client.workflow(Job, f"neighbour {number}") for number in range(2)]
                for each in neighbours:
                    await each.start("healthy")
                await job.start("main")
                with anyio.fail_after(900), pytest.raises(WorkflowPausedError, match="resume"):
                    await job.result()
                crashes = host.crashes
                assert [await result_of(each) for each in neighbours] == [10, 10]
                assert 7 <= crashes == host.crashes <= 10
                plan.actions.clear()
                await job.resume()
                assert await result_of(job) == "A"
            tasks.cancel_scope.cancel()

    run(scenario)
