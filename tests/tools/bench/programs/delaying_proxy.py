"""A TCP proxy that adds a round trip of 20 ms, without a limit on the bandwidth. It prints its port.

python -m tests.tools.bench.programs.delaying_proxy PORT
"""

import asyncio
import sys
import time
from contextlib import closing, suppress

ROUND_TRIP = 0.020
READ_PAUSE = 0.0005
READ_BYTES = 256 * 1024


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass on each chunk half a round trip after its arrival. Later chunks are read in the meantime."""
    chunks = asyncio.Queue[tuple[float, bytes]]()

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                chunks.put_nowait((time.monotonic() + ROUND_TRIP / 2, data))
                # Without a pause, a sender that writes each item alone would lose much CPU time to the proxy.
                await asyncio.sleep(READ_PAUSE)
        chunks.put_nowait((0, b""))

    async def deliver() -> None:
        with closing(writer), suppress(OSError):
            while True:
                due, data = await chunks.get()
                if not data:
                    return
                await asyncio.sleep(due - time.monotonic())
                writer.write(data)
                await writer.drain()

    await asyncio.gather(receive(), deliver())


async def serve(port: int) -> None:
    async def connect(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(forward(client_reader, server_writer), forward(server_reader, client_writer))

    listener = await asyncio.start_server(connect, "127.0.0.1", 0)
    print(listener.sockets[0].getsockname()[1], flush=True)
    await listener.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
