"""K3: a client whose contact points are all lost dials the other members that it knows."""

import re

import pytest
import trio

from casty_trio.testing import Conditions, Simulation, simulate
from tests.sim.shop import PORT, make_client, make_node

HOSTS = [f"node-{number}" for number in range(1, 5)]


@pytest.fixture(autouse=True)
def few_contact_points(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a small cluster have more members than fit into one round of dials."""
    monkeypatch.setattr("casty_trio._client.contact_points.MAX_LEARNED", 1)


def reconnect_to_another_member(index: int) -> set[str]:
    """Cut a client off from all nodes but one that is not a contact point. Return the hosts of its lost contact points."""

    async def scenario(sim: Simulation) -> set[str]:
        async def serve(_env: object, host: str) -> None:
            async with make_node(sim, HOSTS.index(host) + 1, seed_nodes=[("node-1", PORT)]):
                await trio.sleep_forever()

        async with trio.open_nursery() as nodes:
            for host in HOSTS:
                nodes.start_soon(sim.host(host).run, serve)
            await trio.sleep(10)

            async with make_client(sim) as client:
                points = {host for host, _ in client.contact_points}
                reachable = [host for host in HOSTS if host not in points][index]
                for host in HOSTS:
                    sim.network.set_conditions(Conditions(stalled=host != reachable), between=("client-1", host))
                await trio.sleep(40)
                assert reachable in repr(client)

            for host in HOSTS:
                sim.host(host).crash()
        return points

    return simulate(scenario, 1).value


@pytest.mark.parametrize("index", range(2))
def test_client_finds_the_only_member_that_it_can_reach(index: int) -> None:
    """K3. One of the two members has to wait for its turn."""
    reconnect_to_another_member(index)


def test_failed_dials_are_logged_only_for_contact_points(caplog: pytest.LogCaptureFixture) -> None:
    for index in range(2):
        points = reconnect_to_another_member(index)
        assert set(re.findall(r"no connection to (node-\d)", caplog.text)) == points


def test_silent_member_does_not_delay_the_dial_of_a_contact_point_that_returns() -> None:
    hosts = [f"node-{number}" for number in range(1, 6)]

    async def scenario(sim: Simulation) -> None:
        async def serve(_: object, host: str) -> None:
            async with make_node(sim, hosts.index(host) + 1, seed_nodes=[("node-1", PORT)]):
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(sim.host(host).run, serve)
            await trio.sleep(8)
            async with make_client(sim, 2) as client:
                assert ("node-1", PORT) in client.contact_points[:3]
                for host in hosts:
                    sim.host(host).crash(reset=(host, PORT) in client.contact_points)
                await sim.host("node-1").wait_ended()
                await trio.sleep(0.2)

                nursery.start_soon(sim.host("node-1").run, serve)
                await trio.sleep(2)
                assert len(client.members) == 1
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
