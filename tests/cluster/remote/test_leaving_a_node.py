"""Shutdown of a node that is connected to others: in order, by cancellation, and refs that are used afterwards (L3)."""

from typing import Any

import pytest
import trio

from casty_trio import ActorRef
from casty_trio._base.errors import LinkClosedError
from casty_trio.events import LinkLost
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate
from tests.cluster.remote.nodes import Note, collect_events, create_node, peer_of, running_nodes, sink, until, uri, watcher
from tests.helpers.fault_plans.observer import EventRef
from tests.helpers.internals import node_of
from tests.helpers.long_cases import long_after
from tests.sim.shop import GetAll, Put, cart, request, running_tasks
from tests.sim.steps import assert_nothing_is_left


def test_stopping_node_delivers_its_messages_and_signals() -> None:
    """L3: queued messages and `Terminated` signals arrive first. Messages for unreachable nodes become dead letters."""

    async def scenario(sim: Simulation) -> None:
        before = running_tasks()
        received, notes = list[Any](), list[Note]()
        async with create_node(sim, 1) as one:
            one.spawn(sink(notes), "sink")
            async with create_node(sim, 2) as other:
                watched = other.spawn(cart("x"), "mine")
                one.spawn(watcher(received, one.resolve(watched.address)))
                ref: ActorRef[Any] = other.resolve(uri(1, "/sink"))
                unreachable: ActorRef[Any] = other.resolve(uri(9, "/x"))
                await trio.sleep(1)
                lost_links = collect_events(one, LinkLost)
                for number in range(100):
                    ref.tell(Note(number))
                unreachable.tell(Note(1))
            assert other.report().dead_letters == 1
            await until(lambda: lost_links)
            assert [note.number for note in notes] == list(range(100))
            assert [end.failure for end in received] == [None]
            assert "node-2 leaves" in lost_links[0].reason
            assert lost_links[0].unconfirmed == 0 or lost_links[0].unconfirmed < 100
            ref.tell(Note(1))
            assert other.report().dead_letters == 2
        assert running_tasks() == before

    simulate(scenario, 1)


def test_node_that_is_paused_while_it_leaves_reports_messages_that_may_be_lost() -> None:
    """L4: its connections end only after the last events."""

    async def scenario(sim: Simulation) -> None:
        host, lost_links = sim.host("node-1"), list[Any]()

        async def send_and_leave(env: SimulatedEnv, name: str) -> None:
            async with create_node(sim, 1) as one:
                one.event_stream.subscribe(EventRef(name, lost_links.append), LinkLost)
                ref: ActorRef[Any] = one.resolve(uri(2, "/sink"))
                ref.tell(Note(0))
                await trio.sleep(1)
                sim.network.set_conditions(Conditions(stalled=True))
                ref.tell(Note(1))

        async with create_node(sim, 2), trio.open_nursery() as nursery:
            nursery.start_soon(host.run, send_and_leave)
            await trio.sleep(1.1)
            host.pause()
            await trio.sleep(5)
            host.resume()
        [lost] = lost_links
        assert lost.unconfirmed > 0

    simulate(scenario, 1)


@pytest.mark.parametrize("by", long_after(1, ["steps", "time"]))
def test_cancelled_nodes_leave_no_tasks_or_connections(by: str) -> None:
    """L3: the nodes are cancelled at every step of this scenario."""

    async def exchange_messages(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            received = list[Any]()
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            other.spawn(watcher(received, ref))
            ref.tell(Put(1))
            other.resolve(uri(7, "/x")).tell(Put(1))
            await other.ask(ref, request(GetAll))
            one.resolve(uri(2, "/x")).tell(Put(1))

    assert_nothing_is_left(by, exchange_messages)


def test_closed_connection_delivers_the_queued_messages_and_the_reason() -> None:
    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            notes = list[Note]()
            other.spawn(sink(notes), "sink")
            lost_links = collect_events(other, LinkLost)
            ref: ActorRef[Any] = one.resolve(uri(2, "/sink"))
            ref.tell(Note(0))
            await until(lambda: notes)
            for number in range(1, 6):
                ref.tell(Note(number))
            node_of(one).peers.disconnect("node-1 starts again")
            await until(lambda: lost_links)
            assert [note.number for note in notes] == list(range(6))
            assert lost_links[0].reason == "goodbye: node-1 starts again"

    simulate(scenario, 1)


def test_messages_that_a_closed_connection_could_not_send_arrive_on_the_next() -> None:
    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            notes = list[Note]()
            other.spawn(sink(notes), "sink")
            ref: ActorRef[Any] = one.resolve(uri(2, "/sink"))
            ref.tell(Note(0))
            await until(lambda: notes)
            sim.network.set_conditions(Conditions(stalled=True, window=1024))
            ref.tell(Note(1, ballast=bytes(2000)))
            await trio.sleep(0.1)
            for number in range(2, 5):
                ref.tell(Note(number))
            node_of(one).peers.disconnect("node-1 starts again")
            await trio.sleep(5)
            sim.network.set_conditions(Conditions())
            await until(lambda: len(notes) >= 4)
            assert notes[-3:] == [Note(number) for number in range(2, 5)]

    simulate(scenario, 1)


def test_refs_of_a_stopped_node_make_dead_letters() -> None:
    """L3: a ref that is used after the shutdown starts no task."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [_, other]:
            ref: ActorRef[Any] = other.resolve(uri(1, "/x"))
            peer = peer_of(other, 1)
        before = running_tasks()
        ref.tell(Put(1))
        await ref.send(Put(1))
        with pytest.raises(LinkClosedError, match="leaves"):
            peer.write(33, b"x", 0)
        assert other.report().dead_letters == 2
        assert running_tasks() == before

    simulate(scenario, 1)
