"""Calls from a client to an entity on SQLite: without metrics and traces, with metrics, and with both.

python -m tests.bench.programs.monitored_calls

Each variant has a node and a client of its own, and they take turns. The SDK of OpenTelemetry records all spans, and exports
none. Besides the rates, the program prints the CPU time of each node for a call, which other load disturbs less.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from functools import partial

import anyio
from opentelemetry.sdk.trace import TracerProvider

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, Settings
from casty_trio.settings import ActorSettings, TraceSettings
from tests.bench.programs.calls import Operation, rates
from tests.bench.programs.calls_casty_trio import Total
from tests.bench.programs.measuring import CALLERS, Result, print_result, run
from tests.bench.programs.serving import new_store, server

VARIANTS = ("plain", "metrics", "traces")


class Meter(Entity[Total]):
    async def add(self, amount: int) -> int:
        self.state.value += amount
        return self.state.value

    async def read(self) -> int:
        return self.state.value

    async def cpu_seconds(self) -> float:
        return time.process_time()


class Variant:
    """The client of one variant, and the number of its calls."""

    def __init__(self, client: ClusterClient) -> None:
        self.meters = [client.entity(Meter, str(number)) for number in range(CALLERS)]
        self.calls = 0

    def operations(self, method: str, callers: int) -> list[Operation]:
        return [partial(self._call, meter, method) for meter in self.meters[:callers]]

    async def _call(self, meter: Meter, method: str) -> None:
        await (meter.add(1) if method == "add" else meter.read())
        self.calls += 1


def settings_for(variant: str) -> Settings:
    traces = TraceSettings(provider=TracerProvider()) if variant == "traces" else TraceSettings(enabled=False)
    return Settings(actors=ActorSettings(metrics=variant != "plain"), traces=traces)


async def measure_load(variants: dict[str, Variant], method: str, callers: int) -> Result:
    load = f"{method}_{callers}"
    before = {name: (await each.meters[0].cpu_seconds(), each.calls) for name, each in variants.items()}
    result = await rates({f"{name}_{load}_per_s": each.operations(method, callers) for name, each in variants.items()})
    for name, each in variants.items():
        seconds, calls = await each.meters[0].cpu_seconds() - before[name][0], each.calls - before[name][1]
        result[f"{name}_{load}_node_cpu_us"] = 1e6 * seconds / calls
    return result


async def measure(ports: dict[str, int]) -> Result:
    async with AsyncExitStack() as stack:
        variants: dict[str, Variant] = {}
        for name, port in ports.items():
            client = ClusterClient([("127.0.0.1", port)], "bench", settings=settings_for(name))
            variants[name] = Variant(await stack.enter_async_context(client))
        result: Result = {}
        for method in ("read", "add"):
            for callers in (1, CALLERS):
                result |= await measure_load(variants, method, callers)
        return result


async def serve(variant: str, store: str) -> None:
    """Run a node, and print its port."""
    async with ClusteredActorSystem(
        "bench", "127.0.0.1", 0, "node-1", store=store, insecure=True, settings=settings_for(variant)
    ) as system:
        system.serve(Meter)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main() -> None:
    with ExitStack() as stack:
        ports: dict[str, int] = {}
        for variant in VARIANTS:
            store = stack.enter_context(new_store("sqlite"))
            ports[variant] = int(stack.enter_context(server("-m", "tests.bench.programs.monitored_calls", variant, store)))
        print_result(asyncio.run(measure(ports)))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run(serve, sys.argv[1], sys.argv[2])
    else:
        main()
