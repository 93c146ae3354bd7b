"""Reads a stream of the numbers from 0, in the same way for each framework."""

import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import contextmanager

from tests.tools.bench.programs.delaying_proxy import ROUND_TRIP
from tests.tools.bench.programs.measuring import check, print_result
from tests.tools.bench.programs.serving import server

MIN_SECONDS = 0.8
MAX_GROWTH = 8


@contextmanager
def port_of(link: str, *arguments: str) -> Iterator[int]:
    """Run a server that prints its port. Yield that port, or the port of a proxy if the link is ``delayed``."""
    with server(*arguments) as port:
        if link == "delayed":
            with server("-m", "tests.tools.bench.programs.delaying_proxy", port) as proxy_port:
                yield int(proxy_port)
        else:
            yield int(port)


async def check_items(items: AsyncIterable[int], end: int) -> None:
    """Read a stream, and fail unless it has exactly the numbers below ``end``, in their order."""
    expected = 0
    async for item in items:
        if item != expected:
            raise AssertionError(f"item {item} arrived instead of item {expected}")
        expected += 1
    check(expected, end)


async def measure_stream(read: Callable[[int], Awaitable[None]], link: str) -> None:
    """Read longer and longer streams, and print the rate of the first one that takes `MIN_SECONDS`.

    The rates differ by a factor of several thousand, so no fixed length suits all programs.
    """

    async def seconds_for(end: int) -> float:
        start = time.perf_counter()
        await read(end)
        return time.perf_counter() - start

    # The first stream may have to open the connection, so it does not count.
    await read(1)
    end = MAX_GROWTH
    while (seconds := await seconds_for(end)) < MIN_SECONDS:
        # Aim above the minimum, so that the next stream does not miss it narrowly.
        end = int(end * min(MAX_GROWTH, 1.5 * MIN_SECONDS / seconds))
    if link == "delayed" and await seconds_for(1) < ROUND_TRIP:
        raise AssertionError("the reader has bypassed the proxy")
    print_result({"items_per_s": end / seconds})
