"""Calls over HTTP to a counter that is a virtual object of Restate, and to a workflow. Its server has its own database.

python -m tests.tools.bench.programs.calls_restate

The service runs in granian and the callers use aiohttp, because both are faster than hypercorn and the client of the SDK.
`nox -s peers` installs the server into the environment.
"""

import asyncio
import importlib
import sys
import tempfile
from pathlib import Path
from typing import Any

import aiohttp

from tests.helpers.shared_resources import reserve_ports
from tests.tools.bench.programs.calls import measure_counters, measure_workflows
from tests.tools.bench.programs.measuring import WORKFLOW_STEPS, Result, print_result
from tests.tools.bench.programs.serving import running

restate: Any = importlib.import_module("restate")  # type checkers may run without it

SETTINGS = """
base-dir = "{folder}/data"
disable-telemetry = true
log-filter = "error"
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {node}
[admin]
bind-address = "127.0.0.1:{admin}"
[ingress]
bind-address = "127.0.0.1:{ingress}"
"""
START_SECONDS = 60

counter = restate.VirtualObject("counter")
steps = restate.Workflow("steps")


@counter.handler()  # type: ignore[untyped-decorator] # the module is Any
async def add(ctx: Any, amount: int) -> int:
    total: int = (await ctx.get("total") or 0) + amount
    ctx.set("total", total)
    return total


async def increment(number: int) -> int:
    return number + 1


@steps.main()  # type: ignore[untyped-decorator] # the module is Any
async def run(ctx: Any, number: int) -> int:
    for _ in range(WORKFLOW_STEPS):
        number = await ctx.run_typed("increment", increment, number=number)
    return number


app = restate.app([counter, steps])


async def post_when_ready(http: aiohttp.ClientSession, url: str, body: object) -> None:
    async with asyncio.timeout(START_SECONDS):
        while True:
            try:
                async with http.post(url, json=body):
                    return
            except aiohttp.ClientError:
                await asyncio.sleep(0.1)


async def measure(admin: int, ingress: int, service: int) -> Result:
    calls = f"http://127.0.0.1:{ingress}/restate/call"
    async with aiohttp.ClientSession(raise_for_status=True) as http:

        async def add_one(name: str, key: str | None) -> int:
            headers = {} if key is None else {"Idempotency-Key": key}
            async with http.post(f"{calls}/counter/{name}/add", json=1, headers=headers) as response:
                return int(await response.read())

        async def run_workflow(name: str, number: int) -> int:
            async with http.post(f"{calls}/steps/{name}/run", json=number) as response:
                return int(await response.read())

        await post_when_ready(http, f"http://127.0.0.1:{admin}/deployments", {"uri": f"http://127.0.0.1:{service}"})
        await post_when_ready(http, f"{calls}/counter/first/add", 1)
        return await measure_counters({"": add_one}) | await measure_workflows(run_workflow)


def main() -> None:
    program = next(Path(sys.prefix).glob("node_modules/@restatedev/restate-server-*/bin/restate-server"), None)
    if program is None:
        sys.exit("the server of Restate is missing: use nox -s peers")
    node, admin, ingress, service = reserve_ports(4)
    granian = ["-m", "granian", "--interface", "asginl", "--http", "2", "--host", "127.0.0.1", "--port", str(service)]
    with tempfile.TemporaryDirectory() as folder:
        settings = Path(folder, "restate.toml")
        settings.write_text(SETTINGS.format(folder=folder, node=node, admin=admin, ingress=ingress), encoding="utf-8")
        with (
            running(sys.executable, *granian, "tests.tools.bench.programs.calls_restate:app"),
            running(str(program), "-c", str(settings)),
        ):
            print_result(asyncio.run(measure(admin, ingress, service)))


if __name__ == "__main__":
    main()
