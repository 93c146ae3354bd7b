"""The stream of `streams` on tractor, from another process. Its generator runs ahead of the reader.

python -m tests.tools.bench.programs.tractor_stream {direct,delayed,serve}

tractor needs an old Trio. So this program continues with the Python in the variable TRACTOR_PYTHON, if that is set.
"""

import importlib
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import trio

from tests.helpers.shared_resources import reserve_port
from tests.tools.bench.programs.reading import check_items, measure_stream, port_of

MODULE = "tests.tools.bench.programs.tractor_stream"


async def count(end: int) -> AsyncIterator[int]:
    for number in range(end):
        yield number


async def serve(tractor: Any) -> None:
    # The server is tractor's arbiter, because a reader can reach that at an address of its choice, such as the proxy's.
    port = reserve_port()
    async with tractor.open_root_actor(arbiter_addr=("127.0.0.1", port), enable_modules=[MODULE]):
        print(port, flush=True)
        await trio.sleep_forever()


async def remote(tractor: Any, port: int, link: str) -> None:
    address = ("127.0.0.1", port)
    async with tractor.open_root_actor(name="reader", arbiter_addr=address), tractor.get_arbiter(*address) as portal:

        async def read(end: int) -> None:
            async with portal.open_stream_from(count, end=end) as items:
                await check_items(items, end)

        await measure_stream(read, link)


def main() -> None:
    tractor: Any = importlib.import_module("tractor")  # type checkers may run without it
    match sys.argv[1]:
        case "serve":
            trio.run(serve, tractor)
        case link:
            with port_of(link, "-m", MODULE, "serve") as port:
                trio.run(remote, tractor, port, link)


if __name__ == "__main__":
    if python := os.environ.pop("TRACTOR_PYTHON", ""):
        os.execv(python, [python, *sys.orig_argv[1:]])
    importlib.import_module(MODULE).main()  # the other process finds `count` by the name of its module
