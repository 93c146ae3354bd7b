"""An actor with a websocket: a background task holds it open, because the connection contains a nursery."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors


class WebSocket:
    """Stands in for the connection of a websocket library."""

    async def send(self, text: str) -> None:
        print(f"sent: {text}")


@asynccontextmanager
async def open_websocket(url: str) -> AsyncIterator[WebSocket]:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep_forever)  # a library reads from the network here
        print(f"open: {url}")
        try:
            yield WebSocket()
        finally:
            print("closed")


@dataclass(frozen=True)
class Opened:
    socket: WebSocket


def chat(url: str) -> Behavior[str | Opened]:
    async def hold(ctx: ActorContext[str | Opened]) -> None:
        async with open_websocket(url) as socket:
            ctx.self.tell(Opened(socket))
            await anyio.sleep_forever()  # cancelled when the actor stops or restarts

    def setup(ctx: ActorContext[str | Opened]) -> Behavior[str | Opened]:
        ctx.start_soon(hold, ctx)
        return Behaviors.receive(opening)

    def opening(ctx: ActorContext[str | Opened], msg: str | Opened) -> Behavior[str | Opened]:
        if isinstance(msg, str):
            ctx.stash.add(msg)
            return Behaviors.same()
        ctx.stash.unstash_all()
        return opened(msg.socket)

    return Behaviors.setup(setup)


def opened(socket: WebSocket) -> Behavior[str | Opened]:
    async def receive(ctx: ActorContext[str | Opened], msg: str | Opened) -> None:
        if isinstance(msg, str):
            await socket.send(msg)

    return Behaviors.receive(receive)


async def main() -> None:
    async with ActorSystem("websocket") as system:
        ref = system.spawn(chat("wss://chat.example"), "chat")
        ref.tell("hello")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
