"""The local work of `methods` with a hand-written actor: a task of Trio, a memory channel, and an event for each reply.

It has no supervision, no time limits and no metrics.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from tests.tools.bench.programs.measuring import ASKS, TELLS, WARM_UP, Result, check, print_result, timed
from tests.tools.bench.programs.methods import Counter


@dataclass(slots=True)
class Request:
    method: Callable[..., Awaitable[int | None]]
    args: tuple[int, ...]
    done: trio.Event | None = None
    result: int | None = None


async def main() -> None:
    sender, receiver = trio.open_memory_channel[Request](math.inf)
    counter = Counter()  # a plain object, without a system

    async def serve() -> None:
        async for request in receiver:
            request.result = await request.method(*request.args)
            if request.done is not None:
                request.done.set()

    async def call(method: Callable[..., Awaitable[int | None]], *args: int) -> int:
        done = trio.Event()
        request = Request(method, args, done)
        sender.send_nowait(request)
        await done.wait()
        return request.result or 0

    result: Result = {}
    async with trio.open_nursery() as nursery, sender:
        nursery.start_soon(serve)
        for _ in range(WARM_UP):
            await call(counter.add, 1)
        with timed(result, "tell_per_s", TELLS):
            for _ in range(TELLS):
                sender.send_nowait(Request(counter.add, (1,)))
            check(await call(counter.get), WARM_UP + TELLS)
        with timed(result, "ask_per_s", ASKS):
            for _ in range(ASKS):
                await call(counter.get)
    print_result(result)


if __name__ == "__main__":
    trio.run(main)
