"""The stream of `streams` on xoscar, in this process or from another one. The reader asks for each item.

python -m tests.tools.bench.programs.xoscar_stream {local,direct,serve}
"""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator
from typing import Any

from tests.tools.bench.programs.reading import check_items, measure_stream
from tests.tools.bench.programs.serving import server

xoscar: Any = importlib.import_module("xoscar")  # type checkers may run without it


class Numbers(xoscar.Actor):  # type: ignore[misc] # the base class is Any
    @xoscar.generator  # type: ignore[untyped-decorator] # the module is Any
    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number


async def measure(address: str, link: str) -> None:
    numbers = await xoscar.actor_ref(address=address, uid="numbers")

    async def read(end: int) -> None:
        await check_items(await numbers.count(end), end)

    await measure_stream(read, link)


async def run_pool(role: str) -> None:
    async with await xoscar.create_actor_pool("127.0.0.1:0", n_process=0) as pool:
        await xoscar.create_actor(Numbers, address=pool.external_address, uid="numbers")
        if role == "local":
            await measure(pool.external_address, "local")
        else:
            print(pool.external_address, flush=True)
            await asyncio.Event().wait()


if __name__ == "__main__":
    if sys.argv[1] == "direct":
        with server("-m", "tests.tools.bench.programs.xoscar_stream", "serve") as where:
            asyncio.run(measure(where, "direct"))
    else:
        asyncio.run(run_pool(sys.argv[1]))
