"""Clients of nodes in separate processes: the contact is killed, or restarted."""

import trio

from casty_trio import ClusterClient, Settings
from casty_trio.events import Connected, ContactPointRemoved, Disconnected
from casty_trio.settings import ClientSettings, LinkSettings
from tests.client.node_process import KEY, PATH, Count, Hi
from tests.cluster.membership.chaos.child import HOST, NAME
from tests.cluster.membership.chaos.processes import Processes, processes

MODULE = "tests.client.node_process"
AGREED = 30.0
QUICK = {
    "detector": {"heartbeat": 0.5, "pause": 1.5, "probe_timeout": 0.25},
    "cluster": {"stable_after": 1.0},
    "link": {"handshake_timeout": 3.0, "keep_alive": 1.0, "dead_after": 5.0},
}


def client_of(cluster: Processes, *names: str) -> ClusterClient:
    """Create a client with these nodes as contact points."""
    link = LinkSettings(handshake_timeout=3.0, keep_alive=1.0, dead_after=5.0)
    settings = Settings(link=link, client=ClientSettings(reconnect_timeout=30.0))
    points = [(HOST, cluster.nodes[name].port) for name in names]
    return ClusterClient(points, NAME, messages=[Hi, Count], settings=settings, connect_timeout=20.0)


async def greet(client: ClusterClient) -> tuple[str, int]:
    """Ask a greeter, preferably that of the contact, for its node and its count."""
    service = client.service_ref(PATH, local_affinity=True)
    reply: tuple[str, int] = await client.ask(service, Hi, timeout=20)
    return reply


async def test_client_continues_after_its_contact_is_killed() -> None:
    """K3, K5: the next node gets only messages that are sent from then on. The killed node disappears from the services
    and from the contact points."""
    async with processes(3, module=MODULE) as cluster:
        names = cluster.all_names
        for name in names:
            await cluster.start(name, names[:1], settings=QUICK)
        await cluster.agreed(*names, within=AGREED)
        async with client_of(cluster, *names) as client:
            for _ in range(3):
                client.send(PATH, Count(), local_affinity=True)
            killed, count = await greet(client)
            assert count == 3
            others = [(HOST, cluster.nodes[name].port) for name in names if name != killed]
            client._parts.finder.seeds = ()
            async with (
                client.events(Disconnected) as disconnections,
                client.events(Connected) as connections,
                client.events(ContactPointRemoved) as removals,
            ):
                await anext(connections)
                await cluster.kill(killed)
                await anext(disconnections)
                # On an idle machine this takes less than 2 s, which test_killed_contact.py checks in virtual time.
                with trio.fail_after(AGREED):
                    await anext(connections)
                with trio.fail_after(AGREED):
                    await anext(removals)
            other, count = await greet(client)
            assert other != killed
            assert count == 0
            with trio.fail_after(AGREED):
                async with client.subscribe(KEY) as listings:
                    async for listing in listings:
                        if {instance.node for instance in listing.instances} == set(others):
                            break
            assert set(client.contact_points) == set(others)


async def test_client_reconnects_to_a_node_restarted_on_its_port() -> None:
    """K3: the client reports the loss and the new connection."""
    async with processes(1, module=MODULE) as cluster:
        await cluster.start("n1", settings=QUICK, loop="asyncio")
        await cluster.agreed("n1", within=AGREED)
        async with client_of(cluster, "n1") as client:
            client.send(PATH, Count())
            assert await greet(client) == ("n1", 1)
            before = client.members[0].uid
            async with client.events(Disconnected) as disconnections, client.events(Connected) as connections:
                await anext(connections)
                await cluster.kill("n1")
                await anext(disconnections)
                await cluster.start("n1", settings=QUICK, loop="asyncio")
                with trio.fail_after(AGREED):
                    await anext(connections)
            assert await greet(client) == ("n1", 0)
            assert client.members[0].uid != before
