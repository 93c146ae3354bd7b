"""Calls from a client to an entity on SQLite: without metrics and traces, with metrics, and with both.

python -m tests.tools.bench.programs.monitored_calls

Each variant has a node and a client of its own, and they take turns. The SDK of OpenTelemetry records all spans, and exports
none.
"""

import asyncio
import sys
from contextlib import AsyncExitStack, ExitStack
from functools import partial

import anyio
from opentelemetry.sdk.trace import TracerProvider

from casty_trio import ClusterClient, ClusteredActorSystem, Settings
from casty_trio.settings import ActorSettings, TraceSettings
from tests.tools.bench.programs.calls import Operation, rates
from tests.tools.bench.programs.calls_casty_trio import Counter
from tests.tools.bench.programs.measuring import CALLERS, Result, print_result, run
from tests.tools.bench.programs.serving import SECRET, new_store, server

VARIANTS = ("plain", "metrics", "traces")


def settings_for(variant: str) -> Settings:
    traces = TraceSettings(provider=TracerProvider()) if variant == "traces" else TraceSettings(enabled=False)
    return Settings(actors=ActorSettings(metrics=variant != "plain"), traces=traces)


async def measure(ports: dict[str, int]) -> Result:
    async with AsyncExitStack() as stack:
        variants: dict[str, list[Operation]] = {}
        for name, port in ports.items():
            client = ClusterClient([("127.0.0.1", port)], "bench", secret=SECRET, settings=settings_for(name))
            await stack.enter_async_context(client)
            variants[f"{name}_per_s"] = [partial(client.entity(Counter, str(number)).add, 1) for number in range(CALLERS)]
        return await rates(variants)


async def serve(variant: str, store: str) -> None:
    """Run a node, and print its port."""
    async with ClusteredActorSystem(
        "bench", "127.0.0.1", 0, "node-1", store=store, secret=SECRET, settings=settings_for(variant)
    ) as system:
        system.serve(Counter)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main() -> None:
    with ExitStack() as stack:
        ports: dict[str, int] = {}
        for variant in VARIANTS:
            store = stack.enter_context(new_store("sqlite"))
            ports[variant] = int(
                stack.enter_context(server("-m", "tests.tools.bench.programs.monitored_calls", variant, store))
            )
        print_result(asyncio.run(measure(ports)))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run(serve, sys.argv[1], sys.argv[2])
    else:
        main()
