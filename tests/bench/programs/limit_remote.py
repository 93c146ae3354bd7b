"""The limit of messages between two processes: one TCP connection with MessagePack, without a framework.

python -m tests.bench.programs.limit_remote

Each frame starts with its length. All frames that were queued since the last write leave in one write. The other process
has a task of Trio and a memory channel for each counter.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from itertools import count
from struct import Struct

import anyio
import msgspec
import trio
from anyio.abc import ByteStream, SocketAttribute
from msgspec.msgpack import Decoder, Encoder

from tests.bench.programs.bare_trio import PendingReply
from tests.bench.programs.measuring import REMOTE_TELLS, WARM_UP, Result, check, print_result, timed
from tests.bench.programs.remote_calls import BURST, concurrent, sequential
from tests.bench.programs.serving import server

HOST = "127.0.0.1"
HEADER = Struct(">I")


class Add(msgspec.Struct, frozen=True, tag=True):
    amount: int


class Get(msgspec.Struct, frozen=True, tag=True):
    ask: int


# As in a framework, the recipient is decoded first, and then its message.
encode = Encoder().encode
decode_request = Decoder(tuple[str, msgspec.Raw]).decode
decode_message = Decoder[Add | Get](Add | Get).decode
decode_reply = Decoder(tuple[int, msgspec.Raw]).decode
decode_total = Decoder(int).decode


class Connection:
    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._unsent: list[bytes] = []
        self._writer = trio.lowlevel.ParkingLot()
        self._unread = b""

    def write(self, recipient: str | int, message: object) -> None:
        """Queue a message for the counter with a name, or a reply to the ask with a number."""
        if not self._unsent:
            self._writer.unpark()
        frame = encode((recipient, msgspec.Raw(encode(message))))
        self._unsent.append(HEADER.pack(len(frame)) + frame)

    async def keep_writing(self) -> None:
        while True:
            if not self._unsent:
                await self._writer.park()
            frames, self._unsent = self._unsent, []
            await self._stream.send(b"".join(frames))

    async def receive(self) -> Iterator[bytes]:
        """Wait for bytes, and return the frames that they complete."""
        return self._split(self._unread + await self._stream.receive(128 * 1024))

    def _split(self, data: bytes) -> Iterator[bytes]:
        start, size = 0, len(data)
        while (body := start + HEADER.size) <= size and (end := body + HEADER.unpack_from(data, start)[0]) <= size:
            yield data[body:end]
            start = end
        self._unread = data[start:]


async def run_counter(mailbox: trio.MemoryReceiveChannel[Add | Get], connection: Connection) -> None:
    total = 0
    while True:
        try:
            message = mailbox.receive_nowait()
        except trio.WouldBlock:
            message = await mailbox.receive()
        if isinstance(message, Add):
            total += message.amount
        else:
            connection.write(message.ask, total)


async def serve_connection(stream: ByteStream) -> None:
    connection = Connection(stream)
    counters: dict[str, trio.MemorySendChannel[Add | Get]] = {}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.keep_writing)
        while True:
            for frame in await connection.receive():
                name, body = decode_request(frame)
                if name not in counters:
                    counters[name], mailbox = trio.open_memory_channel[Add | Get](math.inf)
                    nursery.start_soon(run_counter, mailbox, connection)
                counters[name].send_nowait(decode_message(body))


async def serve() -> None:
    """Print the port, and serve until the process is terminated."""
    listener = await anyio.create_tcp_listener(local_host=HOST)
    print(listener.extra(SocketAttribute.local_port), flush=True)
    await listener.serve(serve_connection)


class Caller:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._numbers = count()
        self._asks: dict[int, PendingReply] = {}

    async def ask(self, name: str) -> int:
        number = next(self._numbers)
        reply = self._asks[number] = PendingReply()
        self._connection.write(name, Get(number))
        return await reply.wait()

    async def read_replies(self) -> None:
        while True:
            for frame in await self._connection.receive():
                number, body = decode_reply(frame)
                self._asks.pop(number).set(decode_total(body))


async def measure(port: int) -> None:
    result: Result = {}
    connection = Connection(await anyio.connect_tcp(HOST, port))  # it stays open until the other process has ended
    caller = Caller(connection)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.keep_writing)
        nursery.start_soon(caller.read_replies)
        for _ in range(WARM_UP):
            await caller.ask("warm-up")
        await sequential(caller.ask, result)
        await concurrent(caller.ask, result)
        with timed(result, "tell_per_s", REMOTE_TELLS):
            for number in range(REMOTE_TELLS):
                connection.write("c", Add(1))
                if not number % BURST:
                    await trio.lowlevel.checkpoint()
            check(await caller.ask("c"), REMOTE_TELLS)
        nursery.cancel_scope.cancel()
    print_result(result)


if __name__ == "__main__":
    if sys.argv[1:] == ["serve"]:
        trio.run(serve)
    else:
        with server("-m", "tests.bench.programs.limit_remote", "serve") as first:
            trio.run(measure, int(first))
