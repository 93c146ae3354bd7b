"""Calls from a client that change a sharded actor, a kept value, or a service.

python -m tests.tools.bench.programs.method_kinds

The store's secret encrypts the connection. For comparison, a second node has no secret.
"""

import sys
from collections.abc import Callable
from functools import cache, partial

import anyio

from casty_trio import Actor, Behaviors, Call, ClusterClient, ClusteredActorSystem, ServiceKey, kept
from tests.tools.bench.programs.counting import SYSTEM
from tests.tools.bench.programs.measuring import WARM_UP, Result, check, print_result, run
from tests.tools.bench.programs.remote_calls import concurrent, sequential
from tests.tools.bench.programs.serving import new_store, server

MODULE = "tests.tools.bench.programs.method_kinds"


class Counter(Actor):
    def __init__(self) -> None:
        self.total = 0

    async def add(self) -> int:
        self.total += 1
        return self.total


class KeptCounter(Actor):
    total = kept(int)

    async def add(self) -> int:
        self.total += 1
        return self.total


KEY = ServiceKey[Call[Counter]]("counter")


async def serve(store: str, *, insecure: bool) -> None:
    async with ClusteredActorSystem(SYSTEM, "127.0.0.1", store=store, insecure=insecure) as system:
        system.spawn(Behaviors.sharded(Counter))
        system.spawn(Behaviors.sharded(KeptCounter))
        system.spawn(Behaviors.discoverable(Counter, key=KEY))
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


async def measure_kind(kind: str, proxy: Callable[[str], Counter | KeptCounter]) -> Result:
    result: Result = {}
    for count in range(1, WARM_UP + 1):
        check(await proxy("warm-up").add(), count)
    await sequential(lambda name: proxy(name).add(), result)
    await concurrent(lambda name: proxy(name).add(), result)
    return {f"{kind}_{key}": rate for key, rate in result.items()}


async def measure(store: str, insecure_port: int) -> None:
    async with ClusterClient([("127.0.0.1", insecure_port)], SYSTEM) as client:
        result = await measure_kind("unencrypted", cache(partial(client.proxy, Counter)))
    async with ClusterClient(system_name=SYSTEM, store=store) as client:
        service = client.proxy(Counter, KEY)
        result |= await measure_kind("sharded", cache(partial(client.proxy, Counter)))
        result |= await measure_kind("kept", cache(partial(client.proxy, KeptCounter)))
        result |= await measure_kind("key", lambda _name: service)
    print_result(result)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run(partial(serve, sys.argv[2], insecure=sys.argv[1] == "insecure"))
    else:
        with (
            new_store("sqlite") as path,
            new_store("sqlite") as other_path,
            server("-m", MODULE, "default", path),
            server("-m", MODULE, "insecure", other_path) as port,
        ):
            run(measure, path, int(port))
