"""Peers that break the protocol: raw streams to a node, before or after a handshake."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

import trio
from anyio.abc import ByteStream

from casty_trio._wire.transport.link import Link, open_link
from casty_trio._wire.transport.session import Session
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation
from tests.sim.shop import NAME, PORT
from tests.wire.transport.sessions import client_identity

NUMBERS = iter(range(1_000, 1_000_000))


async def dial(sim: Simulation, name: str = "stranger") -> ByteStream:
    """Open a new connection to the node."""
    return await sim.env(name).connect("node-1", PORT)


@asynccontextmanager
async def linked(
    sim: Simulation,
    name: str = "stranger",
    *,
    on_frame: Callable[[int, memoryview], object] = lambda kind, body: None,
    number: int = 0,
    limits: LinkSettings | None = None,
) -> AsyncIterator[Link]:
    """Open a client's link to the node, and run it during the block. Only links with the same number have one uid."""
    identity = client_identity(NAME, name, number or next(NUMBERS))
    stream = await dial(sim, name)
    link = await open_link(stream, Session(identity, dialer=True, nonce=bytes(32), limits=limits or LinkSettings()))
    ended = _end_events[link] = trio.Event()

    async def run() -> None:
        await link.run(lambda kind, body: (on_frame(kind, body), None)[1])
        ended.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        yield link
        nursery.cancel_scope.cancel()


_end_events: WeakKeyDictionary[Link, trio.Event] = WeakKeyDictionary()
"""For each link of `linked`, an event that is set when the link has ended."""


async def ended(link: Link) -> str:
    """Wait until a link of `linked` has ended, and return the reason that it reports."""
    with trio.fail_after(60):
        await _end_events[link].wait()
    return link.reason
