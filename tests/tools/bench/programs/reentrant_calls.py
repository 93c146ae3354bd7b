"""Reentrant calls beside ordinary ones, and the memory of calls that wait at a limit.

python -m tests.tools.bench.programs.reentrant_calls
"""

import anyio

from casty_trio import Actor, ActorSystem, reentrant
from tests.tools.bench.programs.measuring import TURNS, Result, print_result, resident_kib, run

CALLS_PER_TURN = 2_000
WAITING_CALLS = 20_000


class Methods(Actor):
    async def ordinary(self) -> None: ...

    @reentrant
    async def as_task(self) -> None: ...

    @reentrant(limit=8)
    async def wait(self, number: int) -> None:
        await anyio.sleep_forever()


async def compare_calls(proxy: Methods, result: Result) -> None:
    seconds = {proxy.ordinary: 0.0, proxy.as_task: 0.0}
    for method in [*seconds] * TURNS:
        start = anyio.current_time()
        for _ in range(CALLS_PER_TURN):
            await method()
        seconds[method] += anyio.current_time() - start
    result["reentrant_times"] = seconds[proxy.as_task] / seconds[proxy.ordinary]


async def main() -> None:
    result: Result = {}
    async with ActorSystem("bench") as system:
        proxy = await system.start(Methods)
        before = resident_kib()
        for number in range(WAITING_CALLS):
            system.tell(proxy.wait, number)
        await proxy.ordinary()
        result["waiting_mib"] = (resident_kib() - before) / 1024
        await system.stop(proxy, grace=0)

        proxy = await system.start(Methods)
        await compare_calls(proxy, result)
    print_result(result)


if __name__ == "__main__":
    run(main)
