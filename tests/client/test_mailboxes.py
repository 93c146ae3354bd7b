"""Mailboxes of a client's local actors: capacity and overflow (L4, L5, L7)."""

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
import trio.testing

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, Mailbox, Settings, ShardEnvelope
from casty_trio._base.settings import Overflow
from casty_trio.errors import MailboxFullError, SettingsError
from casty_trio.events import MessageDropped
from casty_trio.settings import ActorSettings, ClientSettings
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import Ctx, GetAll, make_client, make_node

Program = Callable[[ClusterClient, ActorRef[Any], list[Any], trio.Event], Awaitable[object]]


def reader(received: list[Any], go_on: trio.Event) -> Behavior[Any]:
    """Actor that records its messages. It waits for ``go_on`` before the first."""

    async def receive(ctx: Ctx, message: Any) -> None:
        await go_on.wait()
        if isinstance(message, GetAll):
            message.reply_to.tell((len(received),))
        else:
            received.append(message)

    return Behaviors.receive(receive)


def with_reader(program: Program, explicit_mailbox: Mailbox | None = None, **settings: Any) -> None:
    async def scenario(sim: Simulation) -> None:
        received, go_on = list[Any](), trio.Event()
        async with make_node(sim), make_client(sim, settings=Settings(client=ClientSettings(**settings))) as client:
            ref = client.spawn(reader(received, go_on), "reader", mailbox=explicit_mailbox)
            ref.tell("first")
            await trio.testing.wait_all_tasks_blocked()  # the message is being handled, and takes no room
            await program(client, ref, received, go_on)

    simulate(scenario, 1)


@pytest.mark.parametrize(
    ("overflow", "expected"), [("drop_new", [0, 1, 2]), ("drop_oldest", [7, 8, 9]), ("reject", [0, 1, 2])]
)
@pytest.mark.parametrize("configured_by", ["setting", "argument"])
def test_full_mailbox_applies_its_overflow_strategy(overflow: Overflow, expected: list[int], configured_by: str) -> None:
    """Each dropped message is counted and reported as an event. `tell` raises only if the strategy is to reject."""

    async def program(client: ClusterClient, ref: ActorRef[Any], received: list[Any], go_on: trio.Event) -> None:
        rejected = 0
        async with client.events(MessageDropped) as drops:
            for number in range(10):
                try:
                    ref.tell(number)
                except MailboxFullError as error:
                    rejected += 1
                    assert str(error) == "the mailbox of /reader is full (3 messages wait)"  # noqa: PT017
            reports = [await anext(drops) for _ in range(7)]
        assert rejected == (7 if overflow == "reject" else 0)
        assert all("/reader: the mailbox is full" in event.reason for event in reports if isinstance(event, MessageDropped))
        assert client.statistics().dropped == 7
        go_on.set()
        await trio.sleep(1)
        assert received == ["first", *expected]

    if configured_by == "setting":
        with_reader(program, mailbox=3, overflow=overflow)
    else:
        with_reader(program, Mailbox(3, overflow), mailbox=1, overflow="reject")


def test_client_logs_only_the_first_dropped_messages(caplog: pytest.LogCaptureFixture) -> None:
    """As nodes do with dead letters. Events report the later ones, too."""
    caplog.set_level("INFO", "casty_trio")

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim), make_client(sim) as client, client.events(MessageDropped) as drops:
            ref = client.spawn(reader([], trio.Event()), "reader", mailbox=Mailbox(1, "drop_oldest"))
            for number in range(14):
                ref.tell(number)
            for _ in range(13):
                await anext(drops)

    simulate(scenario, 1)
    dropped = "dead letter for /reader (the mailbox is full: dropped as the oldest): int"
    logged = [text.partition(": ")[2] for text in caplog.messages if "dead letter" in text]
    assert logged == [*[dropped] * 9, f"{dropped}; further ones are only counted and published for a minute"]


def test_overflow_by_messages_of_the_cluster_is_counted() -> None:
    """L4: the connection stays open with every overflow strategy."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, make_client(sim) as client:
            received, go_on = list[Any](), trio.Event()
            ref = client.spawn(reader(received, go_on), "reader", mailbox=Mailbox(5, "reject"))
            await flood(node, client, ref)
            go_on.set()
            await trio.sleep(1)
            assert len(received) == 6
            assert client.statistics().dropped == 14
            assert client.statistics().connections == 1

    async def flood(node: ClusteredActorSystem, client: ClusterClient, ref: ActorRef[Any]) -> None:
        async def send_many(ctx: Ctx, target: ActorRef[int]) -> None:
            for number in range(20):
                target.tell(number)

        def sender(entity_id: str) -> Behavior[ActorRef[int]]:
            return Behaviors.receive(send_many)

        node.spawn(Behaviors.sharded(sender, num_shards=1), "tap")
        await trio.sleep(1)
        senders: ActorRef[Any] = client.entity_ref("tap", num_shards=1)
        senders.tell(ShardEnvelope("a", ref))
        await trio.sleep(1)

    simulate(scenario, 1)


@pytest.mark.parametrize("batch", [1, 7, 64])
def test_other_tasks_run_after_each_batch(batch: int) -> None:
    """L14: ``ActorSettings.batch`` applies to actors of clients, too."""
    turn, handled = [0], Counter[int]()

    def receive(ctx: Ctx, message: Any) -> None:
        handled[turn[0]] += 1

    async def count_turns() -> None:
        while handled.total() < 200:
            turn[0] += 1
            await trio.lowlevel.checkpoint()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim), make_client(sim, settings=Settings(actors=ActorSettings(batch=batch))) as client:
            ref = client.spawn(Behaviors.receive(receive))
            await trio.testing.wait_all_tasks_blocked()
            for number in range(200):
                ref.tell(number)
            await count_turns()

    simulate(scenario, 1)
    assert batch <= max(handled.values()) <= 2 * batch, "at most two batches, if one ends and the next starts within a turn"
    assert 200 / batch / 2 <= len(handled) <= 200 / batch + 4, "the first batches are smaller"


def test_invalid_mailbox_settings_are_refused() -> None:
    for value in (0, -1, 1.5, None, "many"):
        with pytest.raises(SettingsError, match=r"ClientSettings\.mailbox"):
            ClientSettings(mailbox=value)  # type: ignore[arg-type]
    with pytest.raises(SettingsError, match=r"ClientSettings\.overflow must be one of"):
        ClientSettings(overflow="explode")  # type: ignore[arg-type]
    assert ClientSettings(mailbox=math.inf).mailbox == math.inf

    async def program(client: ClusterClient, ref: ActorRef[Any], received: list[Any], go_on: trio.Event) -> None:
        with pytest.raises(SettingsError, match="mailbox must be"):
            client.spawn(Behaviors.ignore(), mailbox=5)  # type: ignore[arg-type]
        go_on.set()

    with_reader(program)
