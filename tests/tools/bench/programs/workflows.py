"""Workflows of three steps. A client starts each of them, and waits for its result.

python -m tests.tools.bench.programs.workflows {sqlite,postgres}
"""

import asyncio
import sys

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem, Workflow, step
from tests.tools.bench.programs.calls import measure_workflows
from tests.tools.bench.programs.measuring import WORKFLOW_STEPS, Result, print_result, run
from tests.tools.bench.programs.serving import SECRET, new_store, server


class Steps(Workflow[int, int]):
    @step()
    async def increment(self, number: int) -> int:
        return number + 1

    async def run(self, number: int) -> int:
        for _ in range(WORKFLOW_STEPS):
            number = await self.increment(number)
        return number


async def measure(port: int) -> Result:
    async with ClusterClient([("127.0.0.1", port)], "bench", secret=SECRET) as client:

        async def run_workflow(name: str, number: int) -> int:
            workflow = client.workflow(Steps, name)
            await workflow.start(number)
            return await workflow.result()

        return await measure_workflows(run_workflow)


async def serve(store: str) -> None:
    """Run the node, and print its port."""
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, secret=SECRET) as system:
        system.serve(Steps)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main(kind: str) -> None:
    with new_store(kind) as store, server("-m", "tests.tools.bench.programs.workflows", "serve", store) as port:
        print_result(asyncio.run(measure(int(port))))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(sys.argv[1])
