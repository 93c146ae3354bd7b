"""The stream of `streams` on grpc.aio, from another process. MessagePack encodes the items, so no code is generated.

python -m tests.tools.bench.programs.grpc_stream {direct,delayed,serve}
"""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator
from typing import Any

from msgspec.msgpack import decode, encode

from tests.tools.bench.programs.reading import check_items, measure_stream, port_of

grpc: Any = importlib.import_module("grpc")  # type checkers may run without it


async def count(end: int, context: object) -> AsyncIterator[int]:
    for number in range(end):
        yield number


async def serve() -> None:
    methods = {"count": grpc.unary_stream_rpc_method_handler(count, decode, encode)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("numbers", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await server.wait_for_termination()


async def remote(port: int, link: str) -> None:
    # By default, gRPC would use an HTTP proxy that the environment names.
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.enable_http_proxy", 0)]) as channel:
        open_stream = channel.unary_stream("/numbers/count", encode, decode)
        await measure_stream(lambda end: check_items(open_stream(end), end), link)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve())
    else:
        with port_of(sys.argv[1], "-m", "tests.tools.bench.programs.grpc_stream", "serve") as server_port:
            asyncio.run(remote(server_port, sys.argv[1]))
