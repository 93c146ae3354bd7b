"""Watches of actors on other nodes: one `Terminated`, after all messages of the actor (L6, L7)."""

import logging
from typing import Any

import pytest
import trio

from casty_trio import ActorAddress, ActorRef, Behaviors, ClusteredActorSystem, OneForOneStrategy, Terminated
from casty_trio._base.interfaces.events import NodeGone
from casty_trio.errors import ActorFailedError, NodeGoneError
from casty_trio.events import LinkLost
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.nodes import (
    Hand,
    Note,
    collect_events,
    create_node,
    peer_of,
    quick_link,
    running_nodes,
    sink,
    until,
    uri,
    watcher,
)
from tests.helpers.internals import node_of, peer_statistics, runtime_of
from tests.helpers.long_cases import long_after
from tests.sim.shop import NAME, PORT, Fail, GetAll, Host, Leave, Put, cart, request, small_link

STALLED = Conditions(stalled=True)


def signals_in(received: list[Any]) -> list[Terminated]:
    """The `Terminated` signals among the received messages."""
    return [item for item in received if isinstance(item, Terminated)]


@pytest.mark.parametrize("by_incarnation", [False, True])
@pytest.mark.parametrize("connected", [False, True])
def test_each_watcher_gets_one_terminated_signal(by_incarnation: bool, connected: bool) -> None:
    """L6: for a ref by path or incarnation, also after the end. Watchers on one node share one WATCH frame."""

    async def scenario(sim: Simulation) -> None:
        received = [list[Any](), list[Any](), list[Any]()]
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(actor.address if by_incarnation else uri(1, "/cart"))
            if connected:
                await other.ask(ref, request(GetAll))
            for messages in received[:2]:
                other.spawn(watcher(messages, ref, ref))
            await trio.sleep(1)
            assert (peer_of(other, 1).watches.watching, peer_of(one, 2).watches.watched) == (2, 1)
            assert received == [[], [], []]
            ref.tell(Leave())
            await until(lambda: received[0] and received[1])
            other.spawn(watcher(received[2], ref))
            await until(lambda: received[2])
            await trio.sleep(60)
            assert received == [[Terminated(ref, None)]] * 3
            second = one.spawn(cart("x"), "cart")
            failing = list[Any]()
            other.spawn(watcher(failing, other.resolve(second.address)))
            await trio.sleep(1)
            second.tell(Fail("ka\nputt"))
            await until(lambda: failing)
            assert isinstance(failing[0].failure, ActorFailedError)
            assert "ka putt" in str(failing[0].failure)
            assert (peer_of(other, 1).watches.watching, peer_of(one, 2).watches.watched) == (0, 0)

    simulate(scenario, 1)


class NoTextError(Exception):
    """An exception whose `str` raises an error."""

    def __str__(self) -> str:
        raise RuntimeError("no text")


def test_watch_of_an_adapter_ends_when_its_actor_restarts() -> None:
    """L6: as on the node of the actor. So subscriptions of the adapter on other nodes end, too."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            other.spawn(watcher(received), "watcher")

            def set_up(ctx: Any) -> Any:
                one.resolve(uri(2, "/watcher")).tell(Hand(ctx.adapter(str)))
                return cart("x")

            ref = one.spawn(Behaviors.supervise(Behaviors.setup(set_up), OneForOneStrategy()))
            await trio.sleep(1)
            ref.tell(Fail("once"))
            await trio.sleep(10)
            assert len(signals_in(received)) == 1
            assert peer_of(one, 2).watches.watched == 1

    simulate(scenario, 1)


@pytest.mark.parametrize("failure", [NoTextError(), ValueError("not in UTF-8: \ud800")])
def test_failure_whose_text_cannot_be_sent_is_reported(failure: Exception, caplog: pytest.LogCaptureFixture) -> None:
    """L6, L11: the node of the failed actor goes on."""
    caplog.set_level(logging.CRITICAL, "casty_trio")  # pytest-xdist cannot transfer a log with this text

    def fail(ctx: Any, message: object) -> None:
        raise failure

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(Behaviors.receive(fail))
            other.spawn(watcher(received, other.resolve(actor.address)))
            await trio.sleep(1)
            actor.tell("fail")
            await until(lambda: received)
            assert type(failure).__name__ in str(received[0].failure)

    simulate(scenario, 1)


@pytest.mark.parametrize("by_path", [False, True])
def test_watch_of_an_ended_actor_on_the_same_node_reports_no_failure(by_path: bool) -> None:
    """L6: by a ref that comes back from another node, or by a path."""

    async def scenario(sim: Simulation) -> None:
        received, ref_messages = list[Any](), list[Hand]()
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            other.spawn(sink(ref_messages), "sink")
            one.resolve(uri(2, "/sink")).tell(Hand(actor))
            await until(lambda: ref_messages)
            await one.stop(actor)
            watching_actor = other.resolve(one.spawn(watcher(received)).address)
            watching_actor.tell(Hand(other.resolve(uri(1, "/cart"))) if by_path else ref_messages[0])
            await until(lambda: received)
            assert [signal.failure for signal in received] == [None]

    simulate(scenario, 1)


def test_watch_lasts_when_another_one_by_a_different_ref_ends() -> None:
    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            actor = other.spawn(cart("x"), "cart")
            by_path: ActorRef[Any] = one.resolve(uri(2, "/cart"))
            by_process: ActorRef[Any] = one.resolve(ActorAddress(NAME, "/cart", "node-2", PORT, runtime_of(other).uid))
            stopping_watcher = one.spawn(watcher([], by_path))
            one.spawn(watcher(received, by_process))
            await trio.sleep(1)
            await one.stop(stopping_watcher)
            await trio.sleep(1)
            actor.tell(Leave())
            await trio.sleep(1)
            assert received == [Terminated(by_process, None)]

    simulate(scenario, 1)


def test_ended_watch_gets_no_signal_and_leaves_no_state() -> None:
    """L6: the watcher has called `unwatch`, or has stopped."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(actor.address)

            def start(ctx: Any) -> Any:
                ctx.watch(ref)

                def receive(ctx: Any, message: Any) -> None:
                    ctx.unwatch(ref)
                    ctx.unwatch(ref)

                return Behaviors.receive(receive, on_signal=lambda ctx, signal: received.append(signal))

            first = other.spawn(Behaviors.setup(start))
            second = other.spawn(watcher(received, ref))
            await trio.sleep(1)
            first.tell("unwatch")
            await trio.sleep(1)
            assert (peer_of(other, 1).watches.watching, peer_of(one, 2).watches.watched) == (1, 1)
            await other.stop(second)
            await trio.sleep(1)
            assert (peer_of(other, 1).watches.watching, peer_of(one, 2).watches.watched) == (0, 0)
            await one.stop(actor)
            await trio.sleep(60)
            assert received == []

    simulate(scenario, 1)


@pytest.mark.parametrize("seed", long_after(3, range(10)))
def test_terminated_arrives_after_the_messages_of_the_actor(seed: int) -> None:
    """L7: a connection that breaks can lose messages, but does not change the order."""

    async def scenario(sim: Simulation) -> None:
        rng = sim.rng("test")
        received = list[Any]()
        async with running_nodes(sim, settings=quick_link(max_frame=1024, max_message=4096, queue=300_000)) as [one, other]:
            sim.network.set_conditions(Conditions(delay=(0.0, 0.05)))

            def start(ctx: Any) -> Any:
                def receive(ctx: Any, message: Any) -> Any:
                    for number in range(100):
                        message.ref.tell(Note(number, 0, bytes(rng.randrange(2_000))))
                    return Behaviors.stopped()

                return Behaviors.receive(receive)

            actor = one.spawn(Behaviors.setup(start), "teller")
            ref: ActorRef[Any] = other.resolve(actor.address if seed % 2 else uri(1, "/teller"))
            watching_actor = other.spawn(watcher(received, ref))
            await trio.sleep(1)
            if seed:
                sim.network.cut("node-1", "node-2", after=rng.randrange(1, 120_000))
            ref.tell(Hand(watching_actor))
            await until(lambda: signals_in(received))
            await trio.sleep(60)
            assert received[-1] == Terminated(ref, None)
            numbers = [note.number for note in received[:-1]]
            assert numbers == sorted(set(numbers))
            if not seed:
                assert numbers == list(range(100))

    simulate(scenario, seed)


@pytest.mark.parametrize("seed", long_after(3, range(10)))
def test_each_end_is_signalled_once_despite_resets(seed: int) -> None:
    """L6: the connection breaks at random moments, while some of the actors stop."""

    async def scenario(sim: Simulation) -> None:
        rng = sim.rng("test")
        received = list[Any]()
        async with running_nodes(sim, settings=quick_link()) as [one, other]:
            sim.network.set_conditions(Conditions(delay=(0.0, 0.1)))
            actors = [one.spawn(cart("x"), f"cart-{number}") for number in range(20)]
            refs: list[ActorRef[Any]] = [other.resolve(actor.address) for actor in actors]
            other.spawn(watcher(received, *refs))
            ended = list[ActorRef[Any]]()
            for actor, ref in zip(actors, refs, strict=True):
                match rng.randrange(4):
                    case 0:
                        await one.stop(actor)
                        ended.append(ref)
                    case 1:
                        sim.network.cut("node-1", "node-2")
                    case 2:
                        sim.network.cut("node-1", "node-2", after=rng.randrange(1, 300))
                    case _:
                        await trio.sleep(rng.random())
            await trio.sleep(60)
            assert sorted(item.ref.path for item in signals_in(received)) == sorted(ref.path for ref in ended)
            for actor in actors:
                await one.stop(actor)
            await until(lambda: len(received) == 20)
            await trio.sleep(60)
            assert sorted(item.ref.path for item in signals_in(received)) == sorted(ref.path for ref in refs)
            assert {item.failure for item in signals_in(received)} == {None}

    simulate(scenario, seed)


def test_actor_that_ends_without_a_connection_is_reported_later() -> None:
    """L6: also for a ref by path, although another actor has the path before the next connection."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim, settings=quick_link()) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            other.spawn(watcher(received, ref))
            await trio.sleep(1)
            sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
            await trio.sleep(3)
            assert not node_of(one).connections
            actor.tell(Fail("in the gap"))
            await one.wait_stopped(actor)
            one.spawn(cart("x"), "cart")
            sim.network.set_conditions(Conditions(), between=("node-1", "node-2"))
            await until(lambda: received)
            await trio.sleep(60)
            [end] = received
            assert end.ref is ref
            assert "in the gap" in str(end.failure)

    simulate(scenario, 1)


def give_up_connection(sim: Simulation, node: ClusteredActorSystem, to: int) -> None:
    """Let a node give up its stalled connection to another one, so that it does not get the bytes in transit."""
    connection = peer_of(node, to).connection
    assert connection is not None
    connection.link.abandon("no reply")
    sim.network.set_conditions(Conditions(), between=("node-1", "node-2"))


def test_end_that_was_reported_on_a_dead_connection_is_reported_again() -> None:
    """L6: for a ref by path, although another actor has the path before the next connection."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            other.spawn(watcher(received, ref))
            await trio.sleep(1)
            sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
            await one.stop(actor)
            one.spawn(cart("x"), "cart")
            await trio.sleep(0.1)
            give_up_connection(sim, other, 1)
            await trio.sleep(60)
            assert received == [Terminated(ref, None)]

    simulate(scenario, 1)


def test_new_watch_does_not_report_the_end_of_an_actor_that_was_watched_before() -> None:
    """L6: the request to end the first watch was lost with its connection."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            first = other.spawn(watcher([], ref))
            await trio.sleep(1)
            sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
            await other.stop(first)
            await trio.sleep(0.1)
            give_up_connection(sim, one, 2)
            await trio.sleep(1)
            assert await other.ask(ref, request(GetAll)) == ()
            await one.stop(actor)
            one.spawn(cart("x"), "cart")
            other.spawn(watcher(received, ref))
            await trio.sleep(60)
            assert received == []

    simulate(scenario, 1)


def test_watch_that_ended_without_a_connection_is_removed() -> None:
    """L6: the watched node removes it with the next connections."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim, settings=quick_link()) as [one, other]:
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            watching_actor = other.spawn(watcher([], ref))
            await trio.sleep(1)
            sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
            await trio.sleep(3)
            await other.stop(watching_actor)
            sim.network.set_conditions(Conditions(), between=("node-1", "node-2"))
            for _ in range(2):
                assert await other.ask(ref, request(GetAll), timeout=60) == ()
                sim.network.cut("node-1", "node-2")
                await trio.sleep(1)
            assert await other.ask(ref, request(GetAll)) == ()
            assert peer_of(one, 2).watches.watched == 0

    simulate(scenario, 1)


async def check_ref_to_gone_process(node: ClusteredActorSystem, ref: ActorRef[Any]) -> None:
    """W8: messages to the ref are dead letters, and a watch ends with `NodeGoneError`."""
    before = node.report().dead_letters
    ref.tell(Put(1))
    await ref.send(Put(1))
    assert node.report().dead_letters == before + 2
    received = list[Any]()
    node.spawn(watcher(received, ref))
    await until(lambda: received)
    assert isinstance(received[0].failure, NodeGoneError)


@pytest.mark.parametrize("stop", ["leave", "kill"])
@pytest.mark.parametrize("by_incarnation", [False, True])
def test_restart_of_a_node_ends_the_watches_of_its_actors(stop: str, by_incarnation: bool) -> None:
    """L6, W8: once for each actor. A new actor at the same path is another one."""

    async def scenario(sim: Simulation) -> None:
        received, received_by_new = list[Any](), list[Any]()
        async with create_node(sim, 2, settings=quick_link()) as other, trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            node = await host.start()
            actor = node.spawn(cart("x"), "one")
            ref: ActorRef[Any] = other.resolve(actor.address if by_incarnation else uri(1, "/one"))
            other.spawn(watcher(received, ref))
            gone_nodes = collect_events(other, NodeGone)
            lost_links = collect_events(other, LinkLost)
            await trio.sleep(1)
            assert received == []
            await (host.stop() if stop == "leave" else host.kill())
            restarted = await host.start()
            restarted.spawn(cart("x"), "one")
            await until(lambda: lost_links and (gone_nodes or stop == "leave"))
            new_ref: ActorRef[Any] = other.resolve(uri(1, "/one"))
            other.spawn(watcher(received_by_new, new_ref))
            await until(lambda: received)
            await trio.sleep(60)
            assert [end.ref for end in signals_in(received)] == [ref]
            assert received_by_new == []
            if stop == "kill":
                assert isinstance(received[0].failure, NodeGoneError)
            assert [event.uid for event in gone_nodes] == [runtime_of(node).uid]
            assert gone_nodes[0].host == "node-1"
            assert len(lost_links) == 1
            await check_ref_to_gone_process(other, other.resolve(actor.address))
            assert await other.ask(new_ref, request(GetAll)) == ()
            await host.stop()

    simulate(scenario, 1)


def test_unreachable_node_is_declared_gone_after_gone_after() -> None:
    """L6: once, and not if the nodes were connected in the meantime."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim, settings=quick_link(gone_after=20.0)) as [one, other]:
            actor = one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(actor.address)
            other.spawn(watcher(received, ref))
            gone_nodes = collect_events(other, NodeGone)
            for pause in (15, 15):
                await trio.sleep(100)
                sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
                await trio.sleep(pause)
                sim.network.set_conditions(Conditions(), between=("node-1", "node-2"))
            await trio.sleep(100)
            assert received == gone_nodes == []
            sim.network.set_conditions(STALLED, between=("node-1", "node-2"))
            started = trio.current_time()
            await until(lambda: received)
            assert 20 < trio.current_time() - started < 24
            assert gone_nodes[0].uid == runtime_of(one).uid
            assert isinstance(received[0].failure, NodeGoneError)
            sim.network.set_conditions(Conditions(), between=("node-1", "node-2"))
            before = other.report().dead_letters
            ref.tell(Put(1))
            assert other.report().dead_letters == before + 1
            await one.stop(actor)
            await trio.sleep(100)
            assert len(received) == 1

    simulate(scenario, 1)


def test_ref_to_an_unknown_process_of_a_node_is_gone() -> None:
    """W8: the connection shows that the node has another uid, so the ref names an earlier process."""

    async def scenario(sim: Simulation) -> None:
        received, notes = list[Any](), list[Note]()
        async with running_nodes(sim) as [one, other]:
            one.spawn(sink(notes), "sink")
            unknown: ActorRef[Any] = other.resolve(ActorAddress(one.name, "/sink", "node-1", PORT, 77, 1))
            for connected in (False, True):
                started = trio.current_time()
                unknown.tell(Note(1))
                other.spawn(watcher(received, unknown))
                await until(lambda: received)
                assert trio.current_time() - started < 1
                assert isinstance(received[0].failure, NodeGoneError)
                received.clear()
                assert len(node_of(other).connections) == 1
                unknown = other.resolve(ActorAddress(one.name, "/sink", "node-1", PORT, 78 + connected, 1))
            dials = peer_statistics(other)[0].dials
            unknown = other.resolve(ActorAddress(one.name, "/sink", "node-1", PORT, 77, 1))
            unknown.tell(Note(1))
            await trio.sleep(10)
            assert peer_statistics(other)[0].dials == dials
            assert other.report().dead_letters == 3
            other.resolve(uri(1, "/sink")).tell(Note(2))
            await until(lambda: notes)
            assert notes == [Note(2)]
            assert len(node_of(one).connections) == 1

    simulate(scenario, 1)


def test_queued_messages_by_path_reach_the_restarted_node() -> None:
    """W8: queued messages for the earlier process become dead letters."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 2, settings=quick_link()) as other, trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            node = await host.start()
            actor = node.spawn(cart("x"), "one")
            by_process: ActorRef[Any] = other.resolve(actor.address)
            by_path: ActorRef[Any] = other.resolve(uri(1, "/one"))
            assert await other.ask(by_path, request(GetAll)) == ()
            await host.kill()
            await trio.sleep(0.1)
            for number in range(3):
                by_process.tell(Put(number))
                by_path.tell(Put(10 + number))
            assert peer_statistics(other)[0].held == 6
            async with create_node(sim, 1) as restarted:
                restarted.spawn(cart("x"), "one")
                assert await other.ask(by_path, request(GetAll), timeout=60) == (10, 11, 12)
            assert other.report().dead_letters == 3

    simulate(scenario, 1)


def test_repeated_watches_leave_room_for_the_held_messages() -> None:
    async def scenario(sim: Simulation) -> None:
        notes, link = list[Note](), small_link(max_message=1024, queue=16 * 1024)
        async with create_node(sim, 1, settings=link) as one:
            ref: ActorRef[Any] = one.resolve(uri(2, "/sink"))
            one.spawn(watcher([], *(one.resolve(uri(2, f"/{number:0100}")) for number in range(200))))
            for number in range(16):
                ref.tell(Note(number, ballast=bytes(900)))
            assert one.report().dead_letters == 0
            async with create_node(sim, 2, settings=link) as other:
                other.spawn(sink(notes), "sink")
                await until(lambda: peer_of(one, 2).connection)
                await trio.sleep(5)
                assert [note.number for note in notes] == list(range(16))
                assert one.report().dead_letters == 0

    simulate(scenario, 1)


def test_watch_starts_before_the_held_messages_are_handled() -> None:
    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with create_node(sim, 1) as one:
            ref: ActorRef[Any] = one.resolve(uri(2, "/cart"))
            one.spawn(watcher(received, ref))
            await trio.sleep(0.1)
            ref.tell(Fail("broken"))
            for number in range(100):
                ref.tell(Put(number))
            async with create_node(sim, 2) as other:
                other.spawn(cart("x"), "cart")
                await until(lambda: received)
                assert "broken" in str(received[0].failure)

    simulate(scenario, 1)


def test_watches_beyond_the_queue_limit_are_not_lost() -> None:
    """L6, L7: the watches and signals need more room than the queue has, and the connection breaks once."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim, settings=small_link(max_message=1024, queue=1024)) as [one, other]:
            actors = [one.spawn(cart("x"), f"cart-{number}") for number in range(200)]
            refs: list[ActorRef[Any]] = [other.resolve(actor.address) for actor in actors]
            other.spawn(watcher(received, *refs))
            await trio.sleep(1)
            await until(lambda: peer_of(one, 2).watches.watched == 200)
            for actor in actors:
                actor.tell(Leave())
            await trio.sleep(0.001)
            sim.network.cut("node-1", "node-2", after=1500)
            await until(lambda: len(received) == 200)
            await trio.sleep(60)
            assert {end.ref for end in signals_in(received)} == set(refs)
            assert len(received) == 200
            huge = other.resolve(uri(1, "/" + "x" * 5_000))
            other.spawn(watcher(received, huge))
            await trio.sleep(60)
            assert len(node_of(one).connections) == 1

    simulate(scenario, 1)


def test_watches_start_on_one_connection_however_many_there_are() -> None:
    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim, settings=small_link()) as [_, other]:
            refs = [other.resolve(uri(1, f"/none-{number}")) for number in range(20_000)]
            other.spawn(watcher(received, *refs))
            await until(lambda: len(received) == len(refs))
            assert len({event.ref for event in signals_in(received)}) == len(refs)

    simulate(scenario, 1)
