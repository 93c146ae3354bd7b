"""Addresses that a node no longer uses: it removes their tasks, messages and peers."""

from typing import Any

import trio

from casty_trio import ActorRef, ClusteredActorSystem
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.nodes import Note, create_node, quick_link, running_nodes, sink, until, uri
from tests.helpers.internals import node_of, peer_statistics
from tests.sim.shop import GetAll, Put, cart, request, running_tasks

LONG = 200.0
"""Seconds after which a node has forgotten every unused address."""


def test_dead_addresses_keep_no_task_and_no_peer() -> None:
    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1) as node:
            await trio.sleep(1)
            tasks = running_tasks()
            refs = [node.resolve(uri(number, "/cart")) for number in range(2, 52)]
            for ref in refs:
                ref.tell(Put(1))
            await trio.sleep(LONG)
            assert peer_statistics(node) == ()
            assert running_tasks() == tasks
            assert node.report().dead_letters == len(refs)

    simulate(scenario, 1)


def test_ref_to_a_forgotten_node_reaches_it_after_its_start() -> None:
    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1) as node:
            ref: ActorRef[Any] = node.resolve(uri(2, "/cart"))
            ref.tell(Put(1))
            await trio.sleep(LONG)
            async with create_node(sim, 2) as other:
                other.spawn(cart("x"), "cart")
                assert await node.ask(ref, request(GetAll)) == ()

    simulate(scenario, 1)


def test_refs_from_before_and_after_a_node_was_forgotten_share_one_connection() -> None:
    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1) as node:
            old: ActorRef[Any] = node.resolve(uri(2, "/sink"))
            old.tell(Note(0))
            await trio.sleep(LONG)
            async with create_node(sim, 2) as other:
                notes = list[Note]()
                other.spawn(sink(notes), "sink")
                new: ActorRef[Any] = node.resolve(uri(2, "/sink"))
                for number in range(1, 7):
                    (old if number % 2 else new).tell(Note(number))
                await until(lambda: len(notes) == 6)
                assert [note.number for note in notes] == [1, 2, 3, 4, 5, 6]
                assert len(node_of(node).connections) == 1

    simulate(scenario, 1)


def test_first_dial_of_a_node_that_has_forgotten_its_peer_is_accepted() -> None:
    """The other node still stores the higher numbers of earlier dials."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim, settings=quick_link()) as [node, other]:
            other.spawn(cart("x"), "cart")
            kept: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            for _ in range(5):
                await ask_cart(node)
                sim.network.cut("node-1", "node-2")
                await until(lambda: not node_of(node).connections and not node_of(other).connections)
            await trio.sleep(LONG)
            assert peer_statistics(node) == ()
            await ask_cart(node)
            assert [peer.dials for peer in peer_statistics(node)] == [1]
            assert kept.path == "/cart"

    simulate(scenario, 1)


async def ask_cart(node: ClusteredActorSystem) -> None:
    """Ask the actor of node 2, without keeping a ref to it."""
    assert await node.ask(node.resolve(uri(2, "/cart")), request(GetAll)) == ()


def test_connected_node_is_not_forgotten() -> None:
    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(cut=0))
        async with running_nodes(sim) as [node, other]:
            other.spawn(cart("x"), "cart")
            await ask_cart(node)
            await trio.sleep(LONG)
            assert [peer.connected for peer in peer_statistics(node)] == [True]

    simulate(scenario, 1)
