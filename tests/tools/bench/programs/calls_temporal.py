"""Updates of a counter that is a workflow of Temporal, on its development server.

python -m tests.tools.bench.programs.calls_temporal

The server stores in SQLite, and waits for the disk. The worker runs without its sandbox, which is faster.
`nox -s peers` installs the server into the environment.
"""

import asyncio
import importlib
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.helpers.shared_resources import reserve_port
from tests.tools.bench.programs.calls import measure_counters
from tests.tools.bench.programs.measuring import CALLERS, Result, print_result
from tests.tools.bench.programs.serving import running, server

# Type checkers may run without these modules.
clients: Any = importlib.import_module("temporalio.client")
workers: Any = importlib.import_module("temporalio.worker")
workflow: Any = importlib.import_module("temporalio.workflow")

QUEUE = "bench"
START_SECONDS = 60
OPTIONS = (
    *("--headless", "--log-level=error", "--ip=127.0.0.1"),
    *("--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"),
    # One worker is fastest with one partition, and by default only ten callers may wait for one workflow.
    "--dynamic-config-value=matching.numTaskqueueReadPartitions=1",
    "--dynamic-config-value=matching.numTaskqueueWritePartitions=1",
    f"--dynamic-config-value=history.maxInFlightUpdates={2 * CALLERS}",
    "--dynamic-config-value=history.maxTotalUpdates=100000",
)


@workflow.defn
class Counter:
    def __init__(self) -> None:
        self._total = 0

    @workflow.run  # type: ignore[untyped-decorator] # the module is Any
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)

    @workflow.update  # type: ignore[untyped-decorator] # the module is Any
    def add(self, amount: int) -> int:
        self._total += amount
        return self._total


async def connect_when_ready(port: int) -> Any:
    async with asyncio.timeout(START_SECONDS):
        while True:
            try:
                return await clients.Client.connect(f"127.0.0.1:{port}")
            except RuntimeError:
                await asyncio.sleep(0.1)


async def serve(port: int) -> None:
    """Run the worker, and print a line when it has handled an update."""
    client, runner = await connect_when_ready(port), workers.UnsandboxedWorkflowRunner()
    async with workers.Worker(client, task_queue=QUEUE, workflows=[Counter], workflow_runner=runner):
        first = await client.start_workflow(Counter.run, id="first", task_queue=QUEUE)
        await first.execute_update(Counter.add, 1)
        print("ready", flush=True)
        await asyncio.Event().wait()


async def measure(port: int) -> Result:
    client = await connect_when_ready(port)
    started: dict[str, asyncio.Task[Any]] = {}

    async def add_one(name: str, key: str | None) -> int:
        if name not in started:  # in the warm-up
            started[name] = asyncio.create_task(client.start_workflow(Counter.run, id=name, task_queue=QUEUE))
        counter = await started[name]
        return int(await counter.execute_update(Counter.add, 1, id=key))

    return await measure_counters({"": add_one})


def main() -> None:
    program = Path(sys.prefix, "servers", "bin", "temporal")
    if not program.exists():
        sys.exit("the server of Temporal is missing: use nox -s peers")
    port = reserve_port()
    with (
        tempfile.TemporaryDirectory() as folder,
        running(str(program), "server", "start-dev", f"--port={port}", f"--db-filename={folder}/state.db", *OPTIONS),
        server("-m", "tests.tools.bench.programs.calls_temporal", "serve", str(port)),
    ):
        print_result(asyncio.run(measure(port)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        asyncio.run(serve(int(sys.argv[2])))
    else:
        main()
