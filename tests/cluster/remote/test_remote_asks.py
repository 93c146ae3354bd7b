"""Asks between nodes: replies, time-outs and errors (L5)."""

import math
from collections.abc import Callable
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusteredActorSystem, Mailbox
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskError,
    AskTimeoutError,
    MailboxFullError,
    OutcomeUnknownError,
    ReplyDecodeError,
    RequestRefusedError,
    UnknownActorError,
)
from casty_trio.events import DeadLetter
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.nodes import collect_events, create_node, peer_of, quick_link, running_nodes, until, uri
from tests.helpers.internals import node_of, peer_statistics
from tests.sim.shop import Fail, GetAll, Host, Ignore, Late, Leave, Put, cart, make_node, request

ONE_WAY = 0.001


def assert_no_open_asks(*nodes: ClusteredActorSystem) -> None:
    """No node has an open ask, or a message that waits for a connection."""
    for node in nodes:
        assert node.report().open_asks == 0
        assert all((counts.asks, counts.held) == (0, 0) for counts in peer_statistics(node))
        assert all(not connection.incoming_asks for connection in node_of(node).connections)


async def block(ctx: Any, message: Any) -> None:
    await trio.sleep(30)


async def stop_soon(ctx: Any, message: Any) -> Behavior[Any]:
    await trio.sleep(0.01)
    return Behaviors.stopped()


def spawn_all(node: ClusteredActorSystem) -> None:
    """Spawn an actor for each outcome of an ask."""
    node.spawn(cart("x"), "cart").tell(Put(7))
    node.spawn(Behaviors.receive(block), "full", mailbox=Mailbox(1))
    node.spawn(Behaviors.receive(stop_soon), "ending")
    node.spawn(Behaviors.receive(lambda ctx, message: Behaviors.unhandled()), "picky")


FAILURES: list[tuple[str, Callable[[ActorRef[Any]], Any], type[AskError], str]] = [
    ("/nobody", request(GetAll), UnknownActorError, "no such actor"),
    ("/cart", request(Fail, "kaputt"), ActorFailedError, "kaputt"),
    ("/ending", request(GetAll), ActorStoppedError, "/ending"),
    ("/full", request(GetAll), MailboxFullError, "full"),
    ("/cart", request(Ignore), AskTimeoutError, "within 5 s"),
    ("/picky", request(GetAll), RequestRefusedError, "/picky does not handle the message"),
]


@pytest.mark.parametrize("connected", [False, True])
@pytest.mark.parametrize("knew_previous_start", [False, True])
def test_ask_to_a_restarted_node_fails_immediately(knew_previous_start: bool, connected: bool) -> None:
    """L5, W8: if the ref is to an actor of its previous start. The error names the cause."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 2, settings=quick_link()) as other, trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            previous: ActorRef[Any] = other.resolve((await host.start()).spawn(cart("x"), "one").address)
            if knew_previous_start:
                assert await other.ask(previous, request(GetAll)) == ()
            await host.kill()
            (await host.start()).spawn(cart("x"), "one")
            if connected:
                assert await other.ask(other.resolve(uri(1, "/one")), request(GetAll)) == ()
            started = trio.current_time()
            with pytest.raises(AskError, match=r"another start|started again"):
                await other.ask(previous, request(GetAll), timeout=60)
            assert trio.current_time() - started < 1
            assert_no_open_asks(other)
            await host.stop()

    simulate(scenario, 1)


@pytest.mark.parametrize("connected", [False, True])
@pytest.mark.parametrize(("path", "make", "error", "text"), FAILURES)
def test_failed_ask_raises_the_specific_error(
    path: str, make: Callable[..., Any], error: type[AskError], text: str, connected: bool
) -> None:
    """L5: immediately, except for the time-out. The ask may have to open the connection."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            spawn_all(one)
            if connected:
                assert await other.ask(other.resolve(uri(1, "/cart")), request(GetAll)) == (7,)
            started = trio.current_time()
            ref: ActorRef[Any] = other.resolve(uri(1, path))
            if path in ("/full", "/ending"):
                for number in range(3):
                    ref.tell(Put(number))
            with pytest.raises(error, match=text) as caught:
                await other.ask(ref, make)
            assert type(caught.value) is error
            duration = trio.current_time() - started
            assert duration == 5 if error is AskTimeoutError else duration < 0.1
            await trio.sleep(1)
            assert_no_open_asks(one, other)

    simulate(scenario, 1)


def test_unknown_message_types_fail_the_ask() -> None:
    """L5: an unknown request is refused, and an unknown reply fails at the asker. The connection stays open."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 1) as one, make_node(sim, 2, messages=[GetAll, Ignore]) as other:
            spawn_all(one)
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            two = make_node(sim, 3, messages=[Late])
            async with two:
                two.spawn(cart("x"), "cart")
                with pytest.raises(RequestRefusedError, match="GetAll"):
                    await other.ask(other.resolve(uri(3, "/cart")), request(GetAll))
            node_of(one).codec.register(Fail)
            one.spawn(Behaviors.receive(lambda ctx, message: message.reply_to.tell(Fail("x"))), "strange")
            with pytest.raises(ReplyDecodeError, match="Fail"):
                await other.ask(other.resolve(uri(1, "/strange")), request(Ignore))
            assert await other.ask(ref, request(GetAll)) == (7,)
            assert_no_open_asks(one, other)
            assert len(node_of(one).connections) == 1

    simulate(scenario, 1)


@pytest.mark.parametrize("way", ["timeout", "cancelled"])
def test_ended_ask_is_cancelled_on_the_other_node(way: str) -> None:
    """L5: a queued message is skipped, and a late reply is a dead letter."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            assert await other.ask(ref, request(GetAll)) == ()
            ref.tell(Late(1, 4.0, one.dead_letters))
            timeout = 1.0 if way == "timeout" else math.inf
            with trio.move_on_after(1.0):
                with pytest.raises(AskTimeoutError) if way == "timeout" else trio.CancelScope():
                    await other.ask(ref, request(Fail, "it was not skipped"), timeout=timeout)
            await trio.sleep(0.1)
            assert_no_open_asks(one, other)
            await trio.sleep(5)
            assert await other.ask(ref, request(GetAll)) == ()
            with trio.move_on_after(1.0):
                await other.ask(ref, request(Late, 1, 2.0), timeout=math.inf)
            before = one.report().dead_letters
            await trio.sleep(3)
            assert one.report().dead_letters == before + 1
            assert other.report().dead_letters == 0
            assert_no_open_asks(one, other)

    simulate(scenario, 1)


@pytest.mark.parametrize("end", ["cancelled", "disconnected"])
@pytest.mark.parametrize("stashed", ["before", "after"])
def test_stashed_message_of_an_ended_ask_is_skipped(stashed: str, end: str) -> None:
    """L5: it is not taken for the message of an ask with a reply, which would be handled."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            handled: list[Any] = []

            async def stash(ctx: Any, message: Any) -> Behavior[Any]:
                if stashed == "before":
                    ctx.stash.add(message)
                await trio.sleep(2)
                if stashed == "after":
                    ctx.stash.add(message)
                ctx.stash.unstash_all()
                return Behaviors.receive(lambda ctx, message: handled.append(message))

            one.spawn(Behaviors.receive(stash), "actor")

            async def ask() -> None:
                with pytest.raises(OutcomeUnknownError):  # unless it is cancelled
                    await other.ask(other.resolve(uri(1, "/actor")), request(GetAll))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(1)
                if end == "disconnected":
                    sim.network.cut("node-1", "node-2")
                else:
                    nursery.cancel_scope.cancel()
            await trio.sleep(2)
            assert handled == []

    simulate(scenario, 1)


def test_ended_ask_is_removed_from_the_queue() -> None:
    """L5: its message was never sent, so the other node gets no cancellation."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 2) as other:
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            with pytest.raises(AskTimeoutError):
                await other.ask(ref, request(GetAll), timeout=1.0)
            with trio.move_on_after(1.0):
                await other.ask(ref, request(GetAll), timeout=math.inf)
            [counts] = peer_statistics(other)
            assert (counts.asks, counts.held, counts.held_bytes) == (0, 0, 0)
            async with create_node(sim, 1) as one:
                dead_letters = collect_events(one, DeadLetter)
                one.spawn(cart("x"), "cart")
                assert await other.ask(ref, request(GetAll)) == ()
                assert dead_letters == []
                assert one.actor_at("/cart").cell.mailbox.sent == 1  # type: ignore[union-attr] # local ref

    simulate(scenario, 1)


def test_queued_ask_is_sent_when_the_node_starts() -> None:
    """K5: the message carries the remaining time of the ask."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 2) as other, trio.open_nursery() as nursery:
            replies = list[object]()

            async def ask() -> None:
                replies.append(await other.ask(other.resolve(uri(1, "/cart")), request(GetAll), timeout=10))

            nursery.start_soon(ask)
            await trio.sleep(3)
            deadlines = list[float]()

            def receive(ctx: Any, message: Any) -> None:
                deadlines.append(ctx.deadline)
                message.reply_to.tell((1,))

            async with create_node(sim, 1) as one:
                one.spawn(Behaviors.receive(receive), "cart")
                await until(lambda: replies)
            assert replies == [(1,)]
            assert 9.9 < deadlines[0] <= 10.1

    simulate(scenario, 1)


def test_open_asks_have_an_unknown_outcome_when_the_connection_ends() -> None:
    """K5: their messages may have been handled."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other], trio.open_nursery() as nursery:
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            errors = list[Exception]()

            async def ask() -> None:
                with pytest.raises(OutcomeUnknownError) as caught:
                    await other.ask(ref, request(Ignore), timeout=math.inf)
                errors.append(caught.value)

            for _ in range(3):
                nursery.start_soon(ask)
            await trio.sleep(1)
            sim.network.cut("node-1", "node-2")
            await trio.sleep(0.1)
            assert len(errors) == 3
            assert "the connection from node-2 to node-1 ended before a reply came" in str(errors[0])
            assert await other.ask(ref, request(GetAll)) == ()
            assert_no_open_asks(one, other)

    simulate(scenario, 1)


@pytest.mark.parametrize("stop", ["leave", "kill"])
def test_open_ask_fails_when_the_node_ends(stop: str) -> None:
    """K5, L5: immediately. A later ask fails when the node is declared gone."""

    async def scenario(sim: Simulation) -> None:
        async with create_node(sim, 2, settings=quick_link()) as other, trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            node = await host.start()
            node.spawn(cart("x"), "quiet")
            ref: ActorRef[Any] = other.resolve(uri(1, "/quiet"))
            errors = list[str]()

            async def ask(timeout: float) -> None:
                with pytest.raises(AskError) as caught:
                    await other.ask(ref, request(Ignore), timeout=timeout)
                errors.append(type(caught.value).__name__)

            nursery.start_soon(ask, math.inf)
            await trio.sleep(1)
            await (host.stop() if stop == "leave" else host.kill())
            await until(lambda: errors, 3)
            assert errors == ["OutcomeUnknownError"]
            started = trio.current_time()
            nursery.start_soon(ask, math.inf)
            await until(lambda: len(errors) == 2)
            assert trio.current_time() - started < 10
            assert errors[1] == "AskError"

    simulate(scenario, 1)


def test_ask_with_watch_fails_when_the_actor_stops() -> None:
    """L5: no watch is left on either node."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other], trio.open_nursery() as nursery:
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            errors = list[str]()

            async def ask() -> None:
                with pytest.raises(ActorStoppedError):
                    await other.ask(ref, request(Ignore), timeout=math.inf, watch=True)
                errors.append("stopped")

            for _ in range(2):
                nursery.start_soon(ask)
            await trio.sleep(1)
            ref.tell(Leave())
            await until(lambda: len(errors) == 2)
            await trio.sleep(1)
            assert_no_open_asks(one, other)

    simulate(scenario, 1)


def test_ask_fails_when_the_queue_to_the_node_is_full() -> None:
    """L5, W6: immediately, like an ask of an actor with a full mailbox."""

    async def scenario(sim: Simulation) -> None:
        link = LinkSettings(max_frame=1024, max_message=16 * 1024, queue=16 * 1024)
        async with running_nodes(sim, settings=link) as [one, other]:
            one.spawn(cart("x"), "cart")
            ref: ActorRef[Any] = other.resolve(uri(1, "/cart"))
            for connected in (False, True):
                if connected:
                    await until(lambda: len(node_of(other).connections) == 1)
                    sim.network.set_conditions(Conditions(stalled=True), between=("node-1", "node-2"))
                before = other.report().dead_letters
                for _ in range(200):
                    ref.tell(Put(1))
                    ref.tell(Fail("x" * 1000))
                assert other.report().dead_letters > before
                with pytest.raises(MailboxFullError, match="cannot be asked now"):
                    await other.ask(ref, request(Fail, "x" * 1000))
                assert peer_of(other, 1).asks == {}

    simulate(scenario, 1)


def test_ask_of_a_stopped_actor_fails_although_its_path_is_used_again() -> None:
    """W8, L5: the ref names the old incarnation. The error is the same on its own node and on another one."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as nodes:
            first = nodes[0].spawn(cart("x"), "cart")
            address = first.address
            await nodes[0].stop(first)
            nodes[0].spawn(cart("x"), "cart")
            for node in nodes:
                ref: ActorRef[Any] = node.resolve(address)
                with pytest.raises(ActorStoppedError, match="/cart of node-1 has ended"):
                    await node.ask(ref, request(GetAll))

    simulate(scenario, 1)
