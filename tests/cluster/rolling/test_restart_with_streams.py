"""L25, L27, L28: a client has streams and reentrant calls while nodes restart, leave or are killed.

Short ones never fail in a restart. Endless streams delay a leave only briefly, and end on both sides if one side dies.
"""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.actors import Env
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import Processes, processes
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.cluster.rolling.feeds import Callers, Listeners, open_generators, repeated, spawn_feeds, wait_until
from tests.cluster.rolling.test_rolling_restart import NODES, TIMEOUT
from tests.helpers.long_cases import long_after

MAX_LEAVE = 15.0
FEEDS = 24
CONTACTS = [(name, PORT) for name in NODES]


@asynccontextmanager
async def simulated_nodes(sim: Simulation, rng: Random, records: list[str], shards: int = 12) -> AsyncGenerator[Cluster]:
    """Provide three nodes. In the end, no call may have run twice, and no generator may be left."""
    sim.network.set_conditions(Conditions(delay=(0.0001, rng.choice((0.002, 0.01, 0.05)))))
    async with cluster(sim, *NODES, on_start=partial(spawn_feeds, record=records.append, num_shards=shards)) as nodes:
        await nodes.form(*NODES)
        await trio.sleep(3)  # until all regions have registered, so that each node gets shards
        yield nodes
        await wait_until(lambda: not open_generators(records))
    assert repeated(records) == []


async def leave(nodes: Cluster, name: str) -> None:
    nodes.sim.host(name).terminate()
    with trio.fail_after(MAX_LEAVE):
        assert await nodes.wait_ended(name) is None


@pytest.mark.parametrize("seed", long_after(1, range(200)))
def test_simulated_nodes_with_short_streams_restart_in_turn(seed: int) -> None:
    rng = Random(seed)

    async def scenario(sim: Simulation) -> None:
        async with (
            simulated_nodes(sim, rng, []) as nodes,
            ClusterClient(CONTACTS, NAME, env=sim.env("client")) as client,
            Callers(client, rng).running(),
        ):
            for name in rng.sample(NODES, len(NODES)):
                await trio.sleep(rng.uniform(0, 5))
                await leave(nodes, name)
                nodes.start(name)
                await nodes.wait_formed(*NODES)

    run(scenario, seed)


@pytest.mark.parametrize("seed", long_after(2, range(200)))
def test_simulated_node_with_endless_streams_leaves_in_time(seed: int) -> None:
    """With an odd seed, the node is the client's contact."""
    rng = Random(seed)
    leaving, staying = rng.sample(NODES, 2)

    async def scenario(sim: Simulation) -> None:
        async with (
            simulated_nodes(sim, rng, [], shards=100) as nodes,
            ClusterClient([(leaving if seed % 2 else staying, PORT)], NAME, env=sim.env("client")) as client,
        ):
            listeners = Listeners(client, 120)
            async with listeners.running(), listeners.losing(leaving):
                await trio.sleep(rng.uniform(0, 3))
                await leave(nodes, leaving)

    run(scenario, seed)


@pytest.mark.parametrize("seed", long_after(2, range(200)))
def test_simulated_contact_that_relays_endless_streams_leaves_in_time(seed: int) -> None:
    rng = Random(seed)
    contact, *others = rng.sample(NODES, len(NODES))

    async def scenario(sim: Simulation) -> None:
        async with simulated_nodes(sim, rng, []) as nodes:
            nodes.split(["client"], others)  # without direct connections, all streams pass through the contact
            async with ClusterClient([(contact, PORT)], NAME, env=sim.env("client")) as client:
                listeners = Listeners(client, FEEDS)
                async with listeners.running(), listeners.losing(contact):
                    relayed = set(listeners.nodes)
                    nodes.heal(["client"], others)
                    await trio.sleep(rng.uniform(0, 3))
                    await leave(nodes, contact)
                    await wait_until(lambda: relayed <= listeners.errors.keys(), within=1)

    run(scenario, seed)


@pytest.mark.parametrize("seed", long_after(2, range(200)))
def test_simulated_crash_of_a_client_or_a_node_ends_its_streams(seed: int) -> None:
    rng = Random(seed)
    records: list[str] = []

    async def listen(env: Env, _: str) -> None:
        async with ClusterClient(CONTACTS, NAME, env=env) as client, Listeners(client, FEEDS, "victim").running():
            await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        async with simulated_nodes(sim, rng, records):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sim.host("victim").run, listen)
                await wait_until(lambda: open_generators(records))
                await trio.sleep(rng.uniform(0, 2))
                sim.host("victim").crash()
            await wait_until(lambda: not open_generators(records))
            async with ClusterClient(CONTACTS, NAME, env=sim.env("client")) as client:
                listeners = Listeners(client, FEEDS)
                name = rng.choice(NODES)
                async with listeners.running(), listeners.losing(name):
                    await trio.sleep(rng.uniform(0, 2))
                    sim.host(name).crash()
                await wait_until(lambda: not open_generators(records))  # also while the client stays connected

    run(scenario, seed)


def records_of(nodes: Processes) -> list[str]:
    return [label for name in nodes.names for label in nodes.nodes[name].handled]


@asynccontextmanager
async def real_nodes() -> AsyncGenerator[tuple[Processes, ClusterClient]]:
    """Provide three nodes, and a client whose first contact is ``n1``. The end has the checks of `simulated_nodes`."""
    async with processes(len(NODES) + 1, module="tests.cluster.rolling.feeds") as nodes:
        for name in NODES:
            await nodes.start(name, NODES[:1])
        await nodes.agreed(*NODES, within=TIMEOUT)
        async with ClusterClient([(child.HOST, nodes.nodes["n1"].port)], child.NAME) as client:
            yield nodes, client
            await nodes.wait(lambda: not open_generators(records_of(nodes)), TIMEOUT, "the generators to end")
        assert repeated([label for node in nodes.nodes.values() for label in node.handled]) == []


async def end_process(nodes: Processes, name: str) -> None:
    await nodes.say(name, "leave")
    await nodes.wait(lambda: nodes.nodes[name].how == "left", MAX_LEAVE, f"{name} to leave")
    await nodes.wait(lambda: name in nodes.ended, TIMEOUT, f"{name} to end")


async def test_real_processes_with_short_streams_restart_in_turn() -> None:
    async with real_nodes() as (nodes, client), Callers(client, Random(0)).running():
        for name in NODES:
            await nodes.wait(partial(len, nodes.nodes[name].handled), TIMEOUT, f"a call on {name}")
            await end_process(nodes, name)
            await nodes.start(name, NODES)
            await nodes.agreed(*NODES, within=TIMEOUT)


async def test_real_process_with_endless_streams_leaves_in_time() -> None:
    async with real_nodes() as (nodes, client):
        listeners = Listeners(client, FEEDS)
        async with listeners.running(), listeners.losing("n1"):
            await end_process(nodes, "n1")


async def test_kill_of_a_real_client_or_node_ends_its_streams() -> None:
    async with real_nodes() as (nodes, client):
        await nodes.start("n4", NODES, feeds=FEEDS)
        await nodes.wait(lambda: len(open_generators(records_of(nodes))) == FEEDS, TIMEOUT, "the generators to start")
        await nodes.kill("n4")
        await nodes.wait(lambda: not open_generators(records_of(nodes)), TIMEOUT, "the generators to end")
        listeners = Listeners(client, FEEDS)
        async with listeners.running(), listeners.losing("n2"):
            await nodes.kill("n2")
