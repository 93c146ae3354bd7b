"""A chat server over TCP: an actor for each connection, and sharded rooms that keep their players after a restart or a move.

A player sends the name of a room in the first line. Each further line goes to all players in that room.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import anyio
from anyio.abc import ByteStream, SocketAttribute
from anyio.streams.buffered import BufferedByteReceiveStream

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Mailbox,
    MailboxReceiveChannel,
    OneForOneStrategy,
    Terminated,
)

MAX_LINE_BYTES = 1024
SOCKET_TIMEOUT = 10.0


@dataclass(frozen=True)
class Say:
    text: str


@dataclass(frozen=True)
class Joined:
    """The reply to `Join`. A watch of ``instance`` ends when the room has lost its list of players."""

    instance: ActorRef[Say]


@dataclass(frozen=True)
class Join:
    player: ActorRef[Say]
    reply_to: ActorRef[Joined]


class RoomLost:
    """The room has restarted or moved, or its node has crashed."""


class Disconnected:
    """The player has closed the connection."""


RoomMessage = Join | Say
ConnectionMessage = Say | RoomLost | Disconnected


def room(name: str) -> Behavior[RoomMessage]:
    def setup(ctx: ActorContext[RoomMessage]) -> Behavior[RoomMessage]:
        players: set[ActorRef[Say]] = set()
        # Unlike ctx.self, an adapter ends at a restart, together with this set of players.
        instance: ActorRef[Say] = ctx.adapter(lambda message: message)

        def receive(ctx: ActorContext[RoomMessage], message: RoomMessage) -> None:
            match message:
                case Join(player, reply_to):
                    players.add(player)
                    ctx.watch(player)
                    reply_to.tell(Joined(instance))
                case Say("crash"):
                    raise RuntimeError(f"a bug in {name}")  # only to show a restart
                case Say():
                    for player in players:
                        player.tell(message)

        def on_signal(ctx: ActorContext[RoomMessage], signal: Terminated) -> None:
            players.discard(signal.ref)  # watches survive a restart, so the player may be unknown

        return Behaviors.receive(receive, on_signal)

    return Behaviors.supervise(Behaviors.setup(setup), OneForOneStrategy())


class Lines:
    """Reads and writes a stream in lines."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffered = BufferedByteReceiveStream(stream)

    async def read(self) -> str:
        return (await self._buffered.receive_until(b"\n", MAX_LINE_BYTES)).decode().strip()

    async def write(self, text: str) -> None:
        with anyio.fail_after(SOCKET_TIMEOUT):  # a player who does not read loses the connection
            await self._stream.send(f"{text}\n".encode())


def connection(system: ClusteredActorSystem, lines: Lines) -> Behavior[ConnectionMessage]:
    async def join(ctx: ActorContext[ConnectionMessage], room: ActorRef[RoomMessage]) -> None:
        joined = await system.ask(room, Join, ctx.self, timeout=30)
        ctx.watch(joined.instance)

    async def read(ctx: ActorContext[ConnectionMessage], room: ActorRef[RoomMessage]) -> None:
        with suppress(anyio.IncompleteRead, anyio.BrokenResourceError, anyio.ClosedResourceError):
            while True:
                await room.send(Say(await lines.read()))  # waits while the room is busy, so TCP slows the player down
        await ctx.self.send(Disconnected())

    async def run(ctx: ActorContext[ConnectionMessage], mailbox: MailboxReceiveChannel[ConnectionMessage]) -> None:
        with anyio.fail_after(SOCKET_TIMEOUT):
            room: ActorRef[RoomMessage] = system.entity_ref("room", await lines.read())
        await join(ctx, room)
        await lines.write("* joined")
        ctx.start_soon(read, ctx, room)
        async for message in mailbox:
            match message:
                case Say(text):
                    await lines.write(text)
                case RoomLost():
                    await join(ctx, room)
                    await lines.write("* joined again; you may have missed lines")
                case Disconnected():
                    return

    return Behaviors.task(run, on_terminated=lambda signal: RoomLost())


async def serve(system: ClusteredActorSystem, stream: ByteStream) -> None:
    """Serve one connection, and close it when its actor has stopped or failed."""
    async with stream:
        await system.wait_stopped(system.spawn(connection(system, Lines(stream)), mailbox=Mailbox(1000)))


async def play(port: int) -> None:
    async with await anyio.connect_tcp("127.0.0.1", port) as first, await anyio.connect_tcp("127.0.0.1", port) as second:
        players = {"ann": Lines(first), "bob": Lines(second)}
        for name, lines in players.items():
            await lines.write("kitchen")
            print(f"{name} reads: {await lines.read()}")
        for text in ("hello", "crash", "still there?"):
            await players["ann"].write(text)
            for name, lines in players.items():
                print(f"{name} reads: {await lines.read()}")


async def main() -> None:
    async with ClusteredActorSystem("chat") as system:
        system.spawn(Behaviors.sharded(room), "room")
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, partial(serve, system))
            await play(listener.extra(SocketAttribute.local_port))
            tasks.cancel_scope.cancel()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("CRITICAL")  # otherwise it logs the intended failure
    anyio.run(main, backend=loop)
