"""Failure of a client's contact under load: time to reconnect, and asks that fail."""

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ServiceKey
from casty_trio._client.connection_router import SETTLED
from casty_trio.errors import AskError
from casty_trio.events import Connected, Disconnected
from casty_trio.testing import Simulation, simulate
from tests.client.desks import contact_of
from tests.helpers.internals import entity_home, runtime_of
from tests.sim.shop import PORT, Carts, Host, Name, carts_of, entity_request, make_client

ADDRESSES = tuple((f"node-{number}", PORT) for number in (1, 2, 3))
NEW: ServiceKey[Name] = ServiceKey("new")
ENTITIES = 40
PERIOD = 0.1
"""Seconds between two asks of the same entity. All entities together get four hundred asks per second."""


def reply_with_name(ctx: ActorContext[Name], message: Name) -> None:
    message.reply_to.tell("the new one")


class Load:
    """Asks all entities repeatedly, and records errors."""

    def __init__(self, client: ClusterClient, carts: Carts) -> None:
        self.replied: int = 0
        self.failed: dict[str, list[str]] = {}
        self._client, self._carts = client, carts

    async def ask_repeatedly(self, number: int, stop: trio.Event) -> None:
        """Ask one entity repeatedly until ``stop`` is set."""
        entity = f"e{number}"
        await trio.sleep(PERIOD * number / ENTITIES)
        while not stop.is_set():
            try:
                assert await self._client.ask(self._carts, entity_request(entity, Name), timeout=60) == entity
                self.replied += 1
            except AskError as error:
                self.failed.setdefault(entity, []).append(type(error).__name__)
            await trio.sleep(PERIOD)


@pytest.mark.long
@pytest.mark.parametrize("how", ["killed", "silent"])
def test_client_continues_after_its_contact_fails_under_load(how: str) -> None:
    """K3, K5: the client reconnects within 2 s after it has noticed the failure, and then finds a new service. Only asks of
    entities on the failed node fail, and only if they were already written.

    If only the process is killed, the client notices immediately. If the machine is silent, it notices after a time-out.
    """
    loads: list[Load] = []

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            hosts = [Host(sim, nursery, number, seed_nodes=ADDRESSES, required_quorum=3) for number in (1, 2, 3)]
            async with trio.open_nursery() as starting:
                for host in hosts:
                    starting.start_soon(host.start)
            async with make_client(sim, nodes=(1, 2, 3)) as client:
                loads.append(Load(client, carts_of(client)))
                await under_load(hosts, client, loads[0], how)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
    assert loads[0].replied > 1_000


async def under_load(hosts: list[Host], client: ClusterClient, load: Load, how: str) -> None:
    for number in range(ENTITIES):
        await client.ask(carts_of(client), entity_request(f"e{number}", Name))
    await trio.sleep(SETTLED)
    contact, stop = contact_of(hosts, client), trio.Event()
    assignments = {f"e{number}": entity_home(contact.node, "cart", f"e{number}") for number in range(ENTITIES)}
    entities_of_contact = {
        entity for entity, host in assignments.items() if host is not None and host.uid == runtime_of(contact.node).uid
    }
    assert 0 < len(entities_of_contact) < ENTITIES
    async with trio.open_nursery() as nursery:
        for number in range(ENTITIES):
            nursery.start_soon(load.ask_repeatedly, number, stop)
        await trio.sleep(2)
        async with client.events(Disconnected) as disconnections, client.events(Connected) as connections:
            await anext(connections)
            await contact.kill(silent=how == "silent")
            await anext(disconnections)
            noticed = trio.current_time()
            await anext(connections)
            assert trio.current_time() - noticed <= 2
        [other, *_] = [host for host in hosts if host is not contact]
        other.node.spawn(Behaviors.discoverable(new_service(), key=NEW), "new")
        async with client.subscribe(NEW) as listings:
            with trio.fail_after(2):
                async for listing in listings:
                    if listing.instances:
                        break
        ref: ActorRef[Name] = next(iter(listing.instances)).ref
        assert await client.ask(ref, Name) == "the new one"
        await trio.sleep(30)
        stop.set()
    assert set(load.failed) <= entities_of_contact
    assert {name for names in load.failed.values() for name in names} <= {"OutcomeUnknownError"}
    assert all(len(names) <= 1 for names in load.failed.values())


def new_service() -> Behavior[Name]:
    return Behaviors.receive(reply_with_name)
