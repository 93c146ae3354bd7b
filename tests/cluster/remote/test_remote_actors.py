"""Messages to actors of other nodes: `tell`, `send`, and actor refs in messages."""

from dataclasses import dataclass
from typing import Any

import pytest
import trio
import trio.testing

from casty_trio import ActorAddress, ActorRef, Behaviors, ClusteredActorSystem, Mailbox
from casty_trio.errors import DecodeError, EncodeError, MessageTooLargeError, SettingsError, UnknownActorError, UsageError
from casty_trio.events import DeadLetter
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation, simulate
from tests.cluster.remote.nodes import (
    Hand,
    Note,
    PassOn,
    collect_events,
    create_node,
    listen,
    peer_of,
    relay,
    running_nodes,
    sink,
    until,
    uri,
)
from tests.helpers.internals import node_of, peer_statistics, runtime_of
from tests.sim.shop import (
    NAME,
    PORT,
    Fill,
    GetAll,
    Put,
    assert_no_message_lost,
    cart,
    carts_of,
    entity_request,
    make_client,
    open_shop,
    request,
    small_link,
)


def test_remote_messages_arrive_once_and_in_order() -> None:
    """L1, W5: the nodes connect when the first message is sent."""

    async def scenario(sim: Simulation) -> None:
        notes = list[Note]()
        async with running_nodes(sim) as [one, other]:
            one.spawn(sink(notes), "sink")
            ref: ActorRef[Note] = other.resolve(uri(1, "/sink"))
            await trio.sleep(5)
            assert not node_of(other).connections
            for number in range(0, 200, 2):
                ref.tell(Note(number))
                await ref.send(Note(number + 1))
            await until(lambda: len(notes) == 200)
            assert [note.number for note in notes] == list(range(200))
            [counts] = peer_statistics(other)
            assert (counts.node_id, counts.connected, counts.dials, counts.held) == ("node-1", True, 1, 0)
            assert peer_statistics(one)[0].node_id == "node-2"
            for node in (one, other):
                assert_no_message_lost(node)
                assert len(node_of(node).connections) == 1

    simulate(scenario, 1)


def test_both_nodes_send_on_one_connection() -> None:
    """W7: the node that was dialled does not dial itself."""

    async def scenario(sim: Simulation) -> None:
        first, second = list[Note](), list[Note]()
        async with running_nodes(sim) as [one, other]:
            one.spawn(sink(first), "sink")
            other.spawn(sink(second), "sink")
            other.resolve(uri(1, "/sink")).tell(Note(1))
            await until(lambda: first)
            one.resolve(uri(2, "/sink")).tell(Note(2))
            await until(lambda: second)
            assert sim.network.statistics().connections == 1
            assert peer_statistics(one)[0].dials == 0

    simulate(scenario, 1)


def test_large_message_arrives_and_invalid_ones_raise() -> None:
    """W2, W4: a message that is too large or cannot be encoded fails at its sender."""

    async def scenario(sim: Simulation) -> None:
        notes = list[Note]()
        async with running_nodes(sim, settings=small_link()) as [one, other]:
            one.spawn(sink(notes), "sink")
            ref: ActorRef[Any] = other.resolve(uri(1, "/sink"))
            for connected in (False, True):
                for bad, error in ((Note(0, 0, bytes(20_000)), MessageTooLargeError), (Note(2**70), EncodeError)):
                    with pytest.raises(error):
                        ref.tell(bad)
                    with pytest.raises(error):
                        await ref.send(bad)
                    with pytest.raises(error):
                        await other.ask(ref, lambda reply_to, bad=bad: bad)
                ref.tell(Note(1, 0, bytes(15_000)))
                ref.tell(Note(2))
                await until(lambda: len(notes) == 2)
                assert [len(note.ballast) for note in notes] == [15_000, 0]
                notes.clear()
                assert peer_statistics(other)[0].asks == 0
                assert len(node_of(other).connections) == 1 or not connected

    simulate(scenario, 1)


def test_lower_message_limit_of_a_peer_applies() -> None:
    """W4: the limit is unknown before the connection, so a queued message can still become a dead letter."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1, settings=small_link()) as one, create_node(sim, 2) as other:
            one.spawn(cart("x"), "cart")
            dead_letters = collect_events(other, DeadLetter)
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            ref.tell(Fill(bytes(50_000)))
            ref.tell(Put(1))
            assert await other.ask(ref, request(GetAll)) == (1,)
            await until(lambda: dead_letters)
            assert [letter.message for letter in dead_letters] == [Fill(bytes(50_000))]
            with pytest.raises(MessageTooLargeError):
                ref.tell(Fill(bytes(50_000)))

    simulate(scenario, 1)


def test_refs_in_messages_reach_their_actor_from_any_node() -> None:
    """W8: on the node of its actor, a ref becomes the local one again."""

    async def scenario(sim: Simulation) -> None:
        ref_messages, notes = list[Hand](), list[Note]()
        async with running_nodes(sim, 3) as [one, two, three]:
            local_ref = one.spawn(sink(notes), "mine")
            for node in (two, three):
                node.spawn(sink(ref_messages), "hands")
            one.resolve(uri(2, "/hands")).tell(Hand(local_ref))
            await until(lambda: len(ref_messages) == 1)
            at_two = ref_messages[0].ref
            assert at_two == local_ref
            assert hash(at_two) == hash(local_ref)
            assert at_two.address == local_ref.address
            two.resolve(uri(3, "/hands")).tell(Hand(at_two))
            await until(lambda: len(ref_messages) == 2)
            assert ref_messages[1].ref == at_two
            ref_messages[1].ref.tell(Note(3))
            at_two.tell(Note(2))
            await until(lambda: len(notes) == 2)
            one.spawn(sink(ref_messages), "hands")
            three.resolve(uri(1, "/hands")).tell(Hand(ref_messages[1].ref))
            await until(lambda: len(ref_messages) == 3)
            assert ref_messages[2].ref is local_ref
            assert two.resolve(local_ref.address) == local_ref
            assert one.resolve(local_ref.address) is local_ref
            assert one.resolve(uri(1, "/mine")) is local_ref

    simulate(scenario, 1)


def test_ref_to_a_stopped_actor_does_not_reach_its_successor() -> None:
    """W8: the new actor has the same path, but another incarnation."""

    async def scenario(sim: Simulation) -> None:
        notes = list[Note]()
        async with running_nodes(sim) as [one, other]:
            first = one.spawn(sink(notes), "sink")
            old = other.resolve(first.address)
            await one.stop(first)
            second = one.spawn(sink(notes), "sink")
            new = other.resolve(second.address)
            dead_letters = collect_events(one, DeadLetter)
            assert old != new
            assert new == second
            old.tell(Note(1))
            new.tell(Note(2))
            await until(lambda: notes and dead_letters)
            assert notes == [Note(2)]
            assert "/sink" in dead_letters[0].reason
            local_old = one.resolve(first.address)
            assert local_old == first
            local_old.tell(Note(3))
            await local_old.send(Note(4))
            await until(lambda: len(dead_letters) == 3)
            assert dead_letters[1].recipient == first
            assert notes == [Note(2)]

    simulate(scenario, 1)


def test_another_actor_can_reply_to_an_ask() -> None:
    """L5: the actor that replies is on a third node, or on the node that asked."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim, 3) as [one, two, three]:
            for node in (one, three):
                node.spawn(cart("x"), "cart").tell(Put(runtime_of(node).uid % 100))
            two.spawn(relay(), "relay")
            at_relay: ActorRef[PassOn] = one.resolve(uri(2, "/relay"))
            for node in (three, one):
                helper = one.resolve(uri(1 if node is one else 3, "/cart"))
                reply: tuple[int, ...] = await one.ask(at_relay, request(PassOn, helper))
                assert reply == (runtime_of(node).uid % 100,)
            local = one.spawn(relay(), "relay")
            helper = one.resolve(uri(3, "/cart"))
            assert await one.ask(local, request(PassOn, helper)) == (runtime_of(three).uid % 100,)
            await trio.sleep(1)
            for node in (one, two, three):
                assert node.report().dead_letters == 0
                assert all(counts.asks == 0 for counts in peer_statistics(node))
                assert all(not connection.incoming_asks for connection in node_of(node).connections)

    simulate(scenario, 1)


@dataclass(frozen=True)
class Rare:
    """A reply whose class not every node knows."""

    number: int


def test_node_that_passed_on_an_ask_need_not_know_the_class_of_the_reply() -> None:
    """W1."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim, 3) as [one, two, three]:
            node_of(one).codec.register(Rare)
            two.spawn(relay(), "relay")
            three.spawn(Behaviors.receive(lambda ctx, message: message.reply_to.tell(Rare(7))), "helper")
            at_relay: ActorRef[PassOn] = one.resolve(uri(2, "/relay"))
            assert await one.ask(at_relay, request(PassOn, one.resolve(uri(3, "/helper")))) == Rare(7)

    simulate(scenario, 1)


def test_reply_to_a_client_passes_through_its_gateway() -> None:
    """K2: after the client has left, the reply is a dead letter."""

    async def scenario(sim: Simulation) -> None:
        ref_messages = list[Hand]()
        async with running_nodes(sim) as [one, other]:
            other.spawn(sink(ref_messages), "hands")
            remote_sink = one.resolve(uri(2, "/hands"))

            def desk(entity_id: str) -> Any:
                return Behaviors.receive(lambda ctx, message: remote_sink.tell(Hand(message.reply_to)))

            one.spawn(Behaviors.sharded(desk, num_shards=10), "cart")
            async with make_client(sim) as client, trio.open_nursery() as nursery:
                replies = list[object]()

                async def ask() -> None:
                    replies.append(await client.ask(carts_of(client), entity_request("a", GetAll)))

                nursery.start_soon(ask)
                await until(lambda: ref_messages)
                assert ref_messages[0].ref.address.host == "node-1"
                ref_messages[0].ref.tell((1, 2))
                await until(lambda: replies)
                assert replies == [[1, 2]] or replies == [(1, 2)]
            dead_letters = collect_events(one, DeadLetter)
            ref_messages[0].ref.tell((3,))
            await until(lambda: dead_letters)

    simulate(scenario, 1)


def test_address_from_a_client_causes_no_dial() -> None:
    """K7: clients may not address actors of other nodes."""

    async def scenario(sim: Simulation) -> None:
        notes = list[Note]()
        async with running_nodes(sim) as [one, other]:
            open_shop(one)
            async with make_client(sim):
                [connection] = node_of(one).connections
                for uid in (0, 99):
                    with pytest.raises(DecodeError, match="not exposed to clients"):
                        node_of(one).refs.resolve_sent(ActorAddress(NAME, "/x", "node-2", PORT, uid, 0), connection)
                await trio.sleep(5)
                assert peer_statistics(one) == ()
                other.spawn(sink(notes), "sink")
                one.resolve(uri(2, "/sink")).tell(Note(2))
                await until(lambda: notes)
                with pytest.raises(DecodeError, match="not exposed to clients"):
                    node_of(one).refs.resolve_sent(ActorAddress(NAME, "/sink", "node-2", PORT, 99, 0), connection)
                await trio.sleep(5)
                assert peer_statistics(one)[0].dials == 1

    simulate(scenario, 1)


def test_full_remote_mailbox_does_not_end_the_connection() -> None:
    """W6, L5: the rejected messages become dead letters."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            dead_letters = collect_events(one, DeadLetter)

            async def block(ctx: Any, message: Any) -> None:
                await trio.sleep(10)

            for overflow in ("drop_new", "drop_oldest", "reject"):
                one.spawn(Behaviors.receive(block), overflow, mailbox=Mailbox(1, overflow))
                ref = other.resolve(uri(1, f"/{overflow}"))
                for number in range(4):
                    ref.tell(Note(number))
                await until(lambda: len(dead_letters) >= 2)
                dead_letters.clear()
            assert len(node_of(one).connections) == 1

    simulate(scenario, 1)


def test_remote_reply_passes_through_the_adapter() -> None:
    """W8: the request contains the ref of the adapter."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            other.spawn(cart("x"), "cart").tell(Put(7))
            service: ActorRef[Any] = one.resolve(uri(2, "/cart"))

            def request_numbers(ctx: Any) -> Any:
                service.tell(GetAll(ctx.adapter(lambda numbers: ("adapted", numbers))))
                return sink(received)

            ref = one.spawn(Behaviors.setup(request_numbers), "user")
            await until(lambda: received)
            assert received == [("adapted", (7,))]
            await one.stop(ref)

    simulate(scenario, 1)


UNSENDABLE_ADDRESSES = ["casty://shop@node-1:1/\ud800", f"casty://shop@node-1:1/x#{2**64}.1"]
"""Half a character, and a number of more than 64 bits."""


@pytest.mark.parametrize(
    "text", ["", "casty://", "http://shop@node-1:1/x", "casty://shop@node-1/x", None, *UNSENDABLE_ADDRESSES], ids=ascii
)
async def test_invalid_actor_addresses_are_refused(text: Any) -> None:
    """W8: an address of another system is refused too."""
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        with pytest.raises(SettingsError):
            node.resolve(text)
        with pytest.raises(UsageError, match="is not in the system"):
            node.resolve("casty://other@127.0.0.1:1/x")


@pytest.mark.parametrize("host", ["a..b", "x" * 300, "127.0.0.1", "a\0b"])
@pytest.mark.parametrize("port", [1, 70_000])
async def test_message_to_an_unusable_address_is_a_dead_letter(host: str, port: int) -> None:
    """W6: such an address can arrive in a ref, and the node has to survive it."""
    link = LinkSettings(gone_after=0.2)
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1", messages=[str], settings=link) as node:
        dead_letter = trio.Event()
        listen(node, DeadLetter, set_on_message(dead_letter))
        await trio.testing.wait_all_tasks_blocked()
        node_of(node).peers.ref(ActorAddress(NAME, "/x", host, port), dial=True).tell("lost")
        with trio.fail_after(20):
            await dead_letter.wait()


def set_on_message(event: trio.Event) -> Any:
    """Set an event when a message arrives."""
    return Behaviors.receive(lambda ctx, message: event.set())


def test_peer_statistics_are_sorted_by_address() -> None:
    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim, 3) as [one, *_]:
            for number in (3, 2):
                one.resolve(uri(number, "/x"))
            assert [counts.host for counts in peer_statistics(one)] == ["node-2", "node-3"]
            assert repr(peer_of(one, 2)) == f"<Peer node-2:{PORT} at node-2:{PORT}>"

    simulate(scenario, 1)


@pytest.mark.parametrize("how", ["tell", "send", "ask"])
def test_message_to_a_local_actor_that_has_ended_need_not_be_encodable(how: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1) as one:
            ref: ActorRef[Any] = one.resolve(uri(1, "/ended"))
            if how == "tell":
                ref.tell(object())
            elif how == "send":
                await ref.send(object())
            else:
                with pytest.raises(UnknownActorError):
                    await one.ask(ref, lambda reply_to: object())
            assert one.report().dead_letters == 1

    simulate(scenario, 1)
