"""The connections of a client to a node that is declared down, and joins again."""

from contextlib import suppress

import trio

from casty_trio import Actor, ActorRef, Behaviors, Call, ServiceKey, reentrant
from casty_trio.errors import AskError
from casty_trio.stores import MemoryStore
from casty_trio.testing import simulate
from tests.sim.shop import make_client, make_node

DESK = ServiceKey("desk")


class Room(Actor):
    async def enter(self) -> None: ...


class Desk(Actor):
    @reentrant
    async def wait(self, seconds: float) -> str:
        await trio.sleep(seconds)
        return "done"

    @reentrant
    async def start_call(self, desk: ActorRef[Call[Desk]]) -> None:
        self.ctx.start_soon(self._call, desk)

    async def _call(self, desk):
        self._outcome = await self.ctx.proxy(Desk, desk, call_timeout=200).wait(100)

    async def outcome(self) -> str:
        return self._outcome


def run(program):
    """Call ``program`` with a client, and a function after which the second node has joined again and has been called."""

    async def scenario(sim):
        store = MemoryStore()
        async with make_node(sim, 1, store=store) as one, make_node(sim, 2, store=store) as two:
            for node in (one, two):
                node.spawn(Behaviors.sharded(Room))
            two.spawn(Behaviors.discoverable(Desk, key=DESK))
            await trio.sleep(5)

            async def rejoin():
                one.down(two.node_id)
                await trio.sleep(40)
                for number in range(20):
                    with suppress(AskError):
                        await client.proxy(Room, str(number)).enter()
                await trio.sleep(10)

            async with make_client(sim) as client:
                desk = client.proxy(Desk, DESK, call_timeout=200)
                await desk.wait(0)
                return await program(sim, client, desk, rejoin)

    return simulate(scenario, 1).value


def test_rejoins_do_not_add_connections():
    async def program(sim, client, desk, rejoin):
        for _ in range(3):
            await rejoin()
        return sim.network.open_ends("client-1")

    assert run(program) == 2


def test_call_of_a_client_outlasts_a_rejoin():
    async def program(sim, client, desk, rejoin):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rejoin)
            return await desk.wait(100)

    assert run(program) == "done"


def test_call_of_a_node_outlasts_its_rejoin():
    async def program(sim, client, desk, rejoin):
        await desk.start_call((await client.start(Desk)).ref)
        await rejoin()
        await trio.sleep(60)
        return await desk.outcome()

    assert run(program) == "done"
