"""Calls over HTTP to a counter that is a durable object of DBOS, or workflows without HTTP, on PostgreSQL.

python -m tests.tools.bench.programs.calls_dbos [workflows]

DBOS is a library, so a web server runs the workflows in its own process, and a lock keeps the calls of a counter apart. The
client of DBOS would do that with a queue, also for several processes. It is slower, because it polls.
"""

import asyncio
import importlib
import sys
import uuid
from collections import defaultdict
from typing import Any

import aiohttp
from aiohttp import web

from tests.helpers.shared_resources import reserve_port
from tests.tools.bench.programs.calls import measure_counters, measure_workflows
from tests.tools.bench.programs.measuring import WORKFLOW_STEPS, Result, print_result
from tests.tools.bench.programs.serving import new_store, server

dbos: Any = importlib.import_module("dbos")  # type checkers may run without it


@dbos.DBOS.durable_object("counter")
class Counter(dbos.DurableObject):  # type: ignore[misc] # the base class is Any
    @dbos.DBOS.workflow(name="add")  # type: ignore[untyped-decorator] # the module is Any
    async def add(self, amount: int) -> int:
        total: int = await self.state.get_async("total", 0) + amount
        await self.state.set_async("total", total)
        return total


@dbos.DBOS.step()  # type: ignore[untyped-decorator] # the module is Any
async def increment(number: int) -> int:
    return number + 1


@dbos.DBOS.workflow(name="steps")  # type: ignore[untyped-decorator] # the module is Any
async def steps(number: int) -> int:
    for _ in range(WORKFLOW_STEPS):
        number = await increment(number)
    return number


async def serve() -> None:
    """Run the web server, and print its port."""
    locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def add(request: web.Request) -> web.Response:
        name, amount = request.match_info["name"], await request.json()
        async with locks[name]:
            with dbos.SetWorkflowID(request.headers.get("Idempotency-Key") or uuid.uuid4().hex):
                return web.json_response(await Counter.ref(name).add(amount))

    app = web.Application()
    app.router.add_post("/counter/{name}/add", add)
    runner, port = web.AppRunner(app), reserve_port()
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    print(port, flush=True)
    await asyncio.Event().wait()


async def measure(port: int) -> Result:
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", raise_for_status=True) as http:

        async def add_one(name: str, key: str | None) -> int:
            headers = {} if key is None else {"Idempotency-Key": key}
            async with http.post(f"/counter/{name}/add", json=1, headers=headers) as response:
                return int(await response.read())

        return await measure_counters({"": add_one})


async def run_workflow(name: str, number: int) -> int:
    with dbos.SetWorkflowID(name):
        return int(await steps(number))


def launch(store: str) -> None:
    dbos.DBOS(config={"name": "bench", "system_database_url": store, "log_level": "WARNING"})
    dbos.DBOS.launch()


def main() -> None:
    with new_store("postgres") as store:
        if "workflows" in sys.argv:
            launch(store)
            print_result(asyncio.run(measure_workflows(run_workflow)))
            dbos.DBOS.destroy()
        else:
            with server("-m", "tests.tools.bench.programs.calls_dbos", "serve", store) as port:
                print_result(asyncio.run(measure(int(port))))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        launch(sys.argv[2])
        asyncio.run(serve())
    else:
        main()
