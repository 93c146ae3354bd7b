"""Fake nodes: listeners at the address of a node that do not behave like one."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio
from anyio.abc import ByteStream

from casty_trio._wire.transport.link import open_link
from casty_trio._wire.transport.session import Identity, Session
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation
from tests.sim.shop import PORT


async def serve(
    sim: Simulation, handler: Callable[[ByteStream], Awaitable[object]], program: Callable[[], Awaitable[None]]
) -> None:
    """Run a program while a fake node listens at the address of node-1."""
    async with await sim.env("node-1").listen("node-1", PORT) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, handler)
        await program()
        nursery.cancel_scope.cancel()


def fake_node(on_frame: Callable[[Any, int], None]) -> Callable[[ByteStream], Awaitable[None]]:
    """Create a peer that completes the handshake, and then calls ``on_frame`` for each frame."""

    async def handler(stream: ByteStream) -> None:
        identity = Identity("shop", "node", "pretender", 7)
        link = await open_link(stream, Session(identity, dialer=False, nonce=bytes(32), limits=LinkSettings()))
        await link.run(lambda kind, body: on_frame(link, kind))

    return handler


async def silent_node(stream: ByteStream) -> None:
    async with stream:
        await trio.sleep_forever()
