"""K9: a node that has just started holds the tells of clients until its program has registered their recipient."""

import pytest
import trio

from casty_trio import Actor, Behaviors
from casty_trio._cluster.pubsub import held_tells
from casty_trio.errors import UnknownActorError
from casty_trio.testing import simulate
from tests.sim.shop import make_client, make_node


class Stock(Actor):
    def __init__(self):
        self.numbers = []

    async def add(self, number: int) -> None:
        self.numbers.append(number)

    async def read(self) -> list[int]:
        return self.numbers


def run(program):
    async def scenario(sim):
        async with make_node(sim) as node, make_client(sim) as client:
            return await program(node, client)

    return simulate(scenario, 1).value


async def tell_then_register(node, client, *, pause):
    for number in range(5):
        client.tell(client.proxy(Stock).add, number)
    await trio.sleep(pause)
    node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Stock)))


def test_tells_arrive_when_their_recipient_is_registered():
    """K9."""

    async def program(node, client):
        await tell_then_register(node, client, pause=20)
        await trio.sleep(1)
        return await node.proxy(Stock).read()

    assert run(program) == [0, 1, 2, 3, 4]


def test_newer_messages_do_not_overtake_held_tells(monkeypatch):
    monkeypatch.setattr(held_tells, "POLL_INTERVAL", 10)

    async def program(node, client):
        await tell_then_register(node, client, pause=1)
        client.tell(client.proxy(Stock).add, 5)
        return await client.proxy(Stock).read()

    assert run(program) == [0, 1, 2, 3, 4, 5]


def test_tells_beyond_the_limit_are_dead_letters(monkeypatch):
    monkeypatch.setattr(held_tells, "MAX_HELD_BYTES", 3 * held_tells.MIN_HELD_SIZE)

    async def program(node, client):
        await tell_then_register(node, client, pause=1)
        return await client.proxy(Stock).read(), node.report().dead_letters

    assert run(program) == ([0, 1, 2], 2)


def test_node_that_stops_warns_of_its_held_tells(caplog):
    async def program(node, client):
        client.tell(client.proxy(Stock).add, 1)
        await trio.sleep(1)
        assert "tells of a client wait" in caplog.text
        assert "is dropped" not in caplog.text

    run(program)
    assert "a tell of a client is dropped" in caplog.text


def test_ask_does_not_wait_for_a_registration():
    async def program(node, client):
        with trio.fail_after(1), pytest.raises(UnknownActorError, match="register_service"):
            await client.proxy(Stock).read()

    run(program)
