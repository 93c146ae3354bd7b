"""Connections on the simulated network."""

from anyio.abc import ByteStream

from casty_trio.testing import Simulation
from tests.testing.real_and_simulated import accept_one


async def connect(sim: Simulation) -> tuple[ByteStream, ByteStream]:
    """Both ends of a connection from host a to host b."""
    async with await sim.env("b").listen("b", 1) as listener:
        client = await sim.env("a").connect("b", 1)
        return client, await accept_one(listener)
