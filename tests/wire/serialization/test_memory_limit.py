"""The limits of connections and mailboxes hold for the decoded memory of one message (W11)."""

import tracemalloc
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import pytest
import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    Mailbox,
    Topic,
)
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.memory_limit import MIN_CONTAINER, MemoryLimit
from casty_trio.errors import (
    ActorFailedError,
    DecodeError,
    InvalidCallError,
    MessageTooLargeError,
    ReplyDecodeError,
    RequestRefusedError,
)
from casty_trio.settings import LinkSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.helpers.internals import message_counts

LINK = LinkSettings(max_message=300_000)
LIMIT = LINK.max_decoded
MAILBOX = Mailbox(max_bytes=500_000)

TOO_MANY = LIMIT // MIN_CONTAINER + 1
"""So many containers are refused by their count."""

TOO_LARGE = LIMIT // 200
"""So many sets are refused only when they are measured."""


def sets(count: int) -> list[set[int]]:
    return [set()] * count


@dataclass(frozen=True)
class Import:
    rows: list[set[int]]
    reply_to: ActorRef[list[set[int]]] | None = None
    wanted: int = 0


@dataclass
class Row:
    tags: set[int] = field(default_factory=set[int])
    more: set[int] = field(default_factory=set[int])


@dataclass
class Table:
    rows: list[Row]


def no_refs(*_: Any) -> Any:
    raise AssertionError("there are no refs")


def copy(message: object, *, stored: bool = False) -> Any:
    """Decode a message from a peer that has no limit."""
    name, body = Codec().encode(message, no_refs)
    return Codec([type(message)], max_decoded=LIMIT).decode(name, body, no_refs, stored=stored)


# --- The codec ------------------------------------------------------------------------------------------------------------


def test_message_with_too_many_containers_is_refused_before_it_is_decoded() -> None:
    """W11."""
    codec, (name, body) = Codec([Import], max_decoded=LIMIT), Codec().encode(Import(sets(TOO_MANY)), no_refs)
    tracemalloc.start()
    try:
        with pytest.raises(DecodeError, match=r"send it in parts, or raise LinkSettings\.max_message"):
            codec.decode(name, body, no_refs)
        assert tracemalloc.get_traced_memory()[1] < LIMIT / 4
    finally:
        tracemalloc.stop()


def test_message_whose_arrays_become_sets_is_refused() -> None:
    """W11."""
    with pytest.raises(DecodeError, match="bytes of memory"):
        copy(Import(sets(TOO_LARGE)))


def test_defaults_of_a_class_count() -> None:
    codec = Codec([Table], max_decoded=LIMIT)
    name, _ = codec.encode(Table([]), no_refs)
    with pytest.raises(DecodeError, match="bytes of memory"):
        codec.decode(name, msgspec.msgpack.encode({"rows": [{}] * (LIMIT // 400)}), no_refs)


@dataclass
class Ordinary:
    blobs: list[bytes] = field(default_factory=list[bytes])
    strings: list[str] = field(default_factory=list[str])
    numbers: list[int] = field(default_factory=list[int])
    records: list[dict[str, str]] = field(default_factory=list[dict[str, str]])
    anything: list[Any] = field(default_factory=list[Any])


@pytest.mark.parametrize(
    "create",
    [
        lambda: Ordinary(blobs=[b"\x80" * 290] * 1_000),
        lambda: Ordinary(strings=["一" * 50] * 1_900),
        lambda: Ordinary(numbers=[7] * 290_000),
        lambda: Ordinary(records=[{"id": str(number), "name": f"customer-{number}"} for number in range(10_500)]),
        lambda: Ordinary(anything=[{"id": number, "name": f"customer-{number}"} for number in range(5_300)]),
    ],
    ids=["blobs", "strings", "small numbers", "records", "untyped records"],
)
def test_ordinary_message_near_the_largest_size_is_accepted(create: Callable[[], Ordinary]) -> None:
    message = create()
    assert 0.9 < len(Codec().encode(message, no_refs)[1]) / LINK.max_message < 1
    assert copy(message) == message


def test_stored_value_is_read_whatever_the_limit_is() -> None:
    assert len(copy(Import(sets(TOO_MANY)), stored=True).rows) == TOO_MANY


def test_only_real_containers_count_before_decoding() -> None:
    lengths = (0, 1, 2, 3, 4, 8, 16, 31, 32, 256, 70_000)  # each format of MessagePack, filled with the byte of a container
    values: list[object] = [None, True, 1.0078125, *(sign * (0x90 << shift) for sign in (1, -1) for shift in (0, 8, 24, 48))]
    values += [each for n in lengths for each in (b"\x90" * n, "\x90" * n, msgspec.msgpack.Ext(1, b"\x90" * n))]
    values += [[0] * 70_000, dict.fromkeys(range(16)), dict.fromkeys(range(70_000))]
    body, containers = msgspec.msgpack.encode([[each] for each in values]), 1 + len(values) + 3
    MemoryLimit(containers * MIN_CONTAINER, "").check_body("list", body)
    with pytest.raises(DecodeError):
        MemoryLimit(containers * MIN_CONTAINER - 1, "").check_body("list", body)


# --- Nodes and clients ----------------------------------------------------------------------------------------------------


def importer(entity_id: str = "") -> Behavior[Import]:
    def receive(ctx: ActorContext[Import], message: Import) -> None:
        if message.reply_to is not None:
            message.reply_to.tell(sets(message.wanted))

    return Behaviors.receive(receive)


class Sheet(Entity[int], mailbox=MAILBOX):
    async def load(self, rows: list[set[int]], more: list[set[int]]) -> int:
        self.state += 1
        return self.state

    async def export(self, count: int) -> list[set[int]]:
        return sets(count)


def with_client(body: Callable[[ClusteredActorSystem, ClusterClient], Awaitable[None]]) -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        options: dict[str, Any] = {"store": store, "settings": LINK, "messages": [Import]}
        async with ClusteredActorSystem("shop", env=sim.env("node"), check_serialization=False, **options) as node:
            node.spawn(Behaviors.sharded(importer, mailbox=MAILBOX), "importer")
            node.serve(Sheet)
            async with ClusterClient(system_name="shop", env=sim.env("client"), **options) as client:
                await body(node, client)

    simulate(scenario, seed=1)


def test_sender_of_too_many_containers_gets_the_error() -> None:
    """W11."""

    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        with pytest.raises(MessageTooLargeError, match=r"Import: it takes more than .* send it in parts"):
            await client.entity_ref("importer", "a").send(Import(sets(TOO_MANY)))
        with pytest.raises(InvalidCallError, match="send it in parts"):
            await client.entity(Sheet, "a").load(sets(TOO_MANY), [])

    with_client(body)


@pytest.mark.parametrize("receiver", ["entity", "actor", "singleton"])
def test_ask_that_exceeds_the_mailbox_alone_is_refused(receiver: str) -> None:
    """W11."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with (
            ClusteredActorSystem("shop", store=store, env=sim.env("a")) as a,
            ClusteredActorSystem("shop", store=store, env=sim.env("b")) as b,
        ):
            a.spawn(Behaviors.sharded(importer, mailbox=MAILBOX), "importer")
            singletons = [each.spawn(Behaviors.singleton(importer()), "one", mailbox=MAILBOX) for each in (a, b)]
            await b.wait_for(2)
            actor = b.resolve(a.spawn(importer(), "actor", mailbox=MAILBOX).address)
            ref = {"entity": b.entity_ref("importer", "x"), "actor": actor, "singleton": singletons[1]}[receiver]
            with pytest.raises(RequestRefusedError, match=r"more than 500000 bytes .* raise Mailbox\.max_bytes"):
                await b.ask(ref, partial(Import, sets(3_000)))
            assert await b.ask(ref, partial(Import, sets(1_000))) == []

    simulate(scenario, seed=1)


def test_messages_that_wait_encoded_have_the_same_limit(caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        for _ in range(3):  # the first one arrives before the entity has started
            await client.entity_ref("importer", "a").send(Import(sets(3_000)))
        await trio.sleep(1)
        assert node.report().dead_letters == 3

    with_client(body)
    assert "raise Mailbox.max_bytes" in caplog.text


@pytest.mark.parametrize(("rows", "more"), [(3_000, 0), (1_500, 1_500)])
def test_arguments_that_exceed_the_mailbox_are_refused(rows: int, more: int) -> None:
    """W11."""

    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        with pytest.raises(InvalidCallError, match=r"raise Mailbox\.max_bytes"):
            await client.entity(Sheet, "a").load(sets(rows), sets(more))
        assert await client.entity(Sheet, "a").load(sets(1_500), []) == 1

    with_client(body)


def test_reply_and_result_that_take_too_much_memory_are_refused() -> None:
    """W11."""

    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        with pytest.raises(ReplyDecodeError, match="bytes of memory"):
            await client.ask(client.entity_ref("importer", "a"), partial(Import, [], wanted=TOO_LARGE))
        with pytest.raises(ActorFailedError, match="bytes of memory"):
            await client.entity(Sheet, "a").export(TOO_LARGE)

    with_client(body)


def test_publication_that_takes_too_much_memory_reaches_no_subscriber() -> None:
    """W11."""
    topic, received = Topic[Import]("imports"), list[int]()

    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        node.client_receptionist().register_topic(topic, Import)
        async with client.follow_topic(topic, Import) as messages:
            for rows in (TOO_LARGE, 1):
                node.pubsub.publish(topic, Import(sets(rows)))
            async for message in messages:
                if isinstance(message, Import):
                    received.append(len(message.rows))
                    break

    with_client(body)
    assert received == [1]


def test_client_cannot_share_an_item_that_takes_too_much_memory() -> None:
    """W11."""

    async def body(node: ClusteredActorSystem, client: ClusterClient) -> None:
        with pytest.raises(RequestRefusedError, match="bytes of memory"):
            await client.data.register("import", value_type=Import).set(Import(sets(TOO_LARGE)))

    with_client(body)


# --- Stored messages ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Plan:
    timers: int
    rows: int
    reply_to: ActorRef[None]


def run_planner(plan: Callable[[ActorRef[None]], Plan]) -> list[int]:
    """Let an entity store messages for itself. Returns how many were decoded and waiting at each of its turns."""
    waiting: list[int] = []

    async def scenario(sim: Simulation) -> None:
        def planner(entity_id: str) -> Behavior[Plan | Import]:
            def on_command(ctx: ActorContext[Plan | Import], state: int, message: Plan | Import) -> int:
                if isinstance(message, Plan):
                    for number in range(message.timers):
                        ctx.timers.once(str(number), 1, Import(sets(message.rows)))
                    message.reply_to.tell(None)
                else:
                    waiting.append(message_counts(node).queued)
                return state + 1

            return Behaviors.durable_state(initial_state=0, on_command=on_command)

        async with ClusteredActorSystem("shop", store=MemoryStore(), settings=LINK, env=sim.env("node")) as node:
            node.spawn(Behaviors.sharded(planner, mailbox=MAILBOX), "planner")
            await node.ask(node.entity_ref("planner", "a"), plan)
            await trio.sleep(5)

    simulate(scenario, seed=1)
    return waiting


def test_message_that_takes_too_much_memory_is_not_stored() -> None:
    """W11."""
    with pytest.raises(ActorFailedError, match="MessageTooLargeError"):
        run_planner(partial(Plan, 1, TOO_LARGE))


def test_actor_decodes_only_as_many_stored_messages_as_its_mailbox_holds() -> None:
    waiting = run_planner(partial(Plan, 20, 1_000))
    assert len(waiting) == 20
    assert 1 <= max(waiting) <= 4
