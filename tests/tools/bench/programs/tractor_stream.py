"""The stream of `streams` on tractor, from another process. Its generator runs ahead of the reader.

tractor needs an old Trio. So this program continues with the Python in the variable TRACTOR_PYTHON, if that is set.
"""

import importlib
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import trio

from tests.tools.bench.programs.measuring import ITEMS, WARM_UP, Result, check, print_result, timed

MODULE = "tests.tools.bench.programs.tractor_stream"


async def count(end: int) -> AsyncIterator[int]:
    for number in range(end):
        yield number


async def main() -> None:
    tractor: Any = importlib.import_module("tractor")  # type checkers may run without it
    result: Result = {}
    async with tractor.open_nursery() as nursery:
        portal = await nursery.start_actor("numbers", enable_modules=[MODULE])
        for end in (WARM_UP, ITEMS):
            with timed(result, "items_per_s", end):
                async with portal.open_stream_from(count, end=end) as items:
                    check(len([item async for item in items]), end)
        await portal.cancel_actor()
    print_result(result)


if __name__ == "__main__":
    if python := os.environ.pop("TRACTOR_PYTHON", ""):
        os.execv(python, [python, *sys.orig_argv[1:]])
    trio.run(importlib.import_module(MODULE).main)  # the other process finds `count` by the name of its module
