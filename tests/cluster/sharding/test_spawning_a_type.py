"""Sharded types that are spawned: their names, message types, numbers of shards and events."""

import socket
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, Behavior, Behaviors, Mailbox, ShardEnvelope
from casty_trio.errors import NameInUseError, SettingsError, SystemClosedError, UnsupportedTypeError, UsageError
from casty_trio.events import ActorStarted, DeadLetter, Event
from casty_trio.testing import Simulation, simulate
from tests.helpers.internals import message_counts
from tests.sim.shop import (
    SHARDS,
    Carts,
    Ctx,
    GetAll,
    Leave,
    Msg,
    Put,
    assert_no_message_lost,
    cart,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    running_tasks,
)


def test_sharded_type_needs_a_name_and_no_mailbox() -> None:
    """Actors cannot spawn it, only the system can."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            with pytest.raises(UsageError, match="needs a name"):
                node.spawn(Behaviors.sharded(cart))
            with pytest.raises(UsageError, match="mailboxes of their own"):
                node.spawn(Behaviors.sharded(cart), "cart", mailbox=Mailbox(5))
            for name in ("a/b", "", "a b"):
                with pytest.raises(UsageError):
                    node.spawn(Behaviors.sharded(cart), name)
            with pytest.raises(NameInUseError):
                node.spawn(Behaviors.sharded(cart), "$1")
            assert node.report().actors == 0
            refused = list[str]()

            def set_up(ctx: Ctx) -> Behavior[int]:
                with pytest.raises(UsageError, match="sharded"):
                    ctx.spawn(Behaviors.sharded(cart), "cart")
                refused.append("refused")
                return Behaviors.receive(lambda ctx, message: None)

            node.spawn(Behaviors.setup(set_up), "other")
            await trio.sleep(1)
            assert refused == ["refused"]

    simulate(scenario, 1)


def unannotated(entity_id):  # type: ignore[no-untyped-def] # no annotations on purpose
    return cart(entity_id)


def unencodable(entity_id: str) -> Behavior[trio.Event]:
    raise NotImplementedError


def test_factory_without_a_message_type_is_refused() -> None:
    """W1: the error names the remedies. The second part applies one."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            with pytest.raises(UnsupportedTypeError, match=r"annotate it .*\[CartMessage\].*messages="):
                node.spawn(Behaviors.sharded(unannotated, num_shards=SHARDS), "cart")
            with pytest.raises(UnsupportedTypeError):
                node.spawn(Behaviors.sharded(unencodable), "events")
            assert node.report().actors == 0
        async with make_node(sim, messages=[Msg]) as node:
            node.spawn(Behaviors.sharded(unannotated, num_shards=SHARDS), "cart")
            async with make_client(sim) as client:
                carts_of(client).tell(ShardEnvelope("a", Put(1)))
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == (1,)

    simulate(scenario, 1)


@dataclass(frozen=True)
class Opened:
    connection: socket.socket


@dataclass(frozen=True)
class OpenedLocally:
    connection: Any


def test_entity_sends_itself_a_socket_through_an_adapter() -> None:
    """The error for the type of the socket says so."""

    def refused(entity_id: str) -> Behavior[str | Opened]:
        raise NotImplementedError

    async def scenario(sim: Simulation) -> None:
        with socket.socket() as connection:
            received = list[object]()

            def entity(entity_id: str) -> Behavior[str | OpenedLocally]:
                def receive(ctx: ActorContext[Any], message: str | OpenedLocally) -> None:
                    if isinstance(message, str):
                        ctx.adapter(OpenedLocally).tell(connection)
                    else:
                        received.append(message.connection)

                return Behaviors.receive(receive)

            async with make_node(sim) as node:
                with pytest.raises(UnsupportedTypeError, match=r"Opened\.connection.* with Any and .* ctx\.adapter"):
                    node.spawn(Behaviors.sharded(refused), "refused")
                node.spawn(Behaviors.sharded(entity), "entity").tell(ShardEnvelope("a", "open"))
                await trio.sleep(1)
            assert received == [connection]

    simulate(scenario, 1)


@pytest.mark.parametrize("num_shards", [0, -1, 65_537])
def test_invalid_number_of_shards_is_refused(num_shards: int) -> None:
    with pytest.raises(SettingsError, match="num_shards must be a whole number, 1 to 65536"):
        Behaviors.sharded(cart, num_shards=num_shards)


@pytest.mark.parametrize("num_shards", [1, pytest.param(65_536, marks=pytest.mark.long)])
def test_clients_receive_the_number_of_shards(num_shards: int) -> None:
    """K1: also with the largest number, and for several such types."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, make_client(sim, 2) as early:
            for name in ("cart", "other", "third"):
                node.spawn(Behaviors.sharded(cart, num_shards=num_shards), name)
            async with make_client(sim) as client:
                await trio.sleep(1)
                for each in (client, early):
                    carts: Carts = each.entity_ref("cart", num_shards=num_shards)
                    assert await each.ask(carts, entity_request("a", GetAll)) == ()
                    assert each.statistics().connections == 1
                    assert each.num_shards("third") == num_shards

    simulate(scenario, 1)


def test_type_can_only_be_spawned_in_an_open_system() -> None:
    async def scenario(sim: Simulation) -> None:
        node = make_node(sim)
        with pytest.raises(SystemClosedError):
            open_shop(node)
        async with node:
            open_shop(node)
        with pytest.raises(SystemClosedError):
            node.spawn(Behaviors.sharded(cart), "late")

    simulate(scenario, 1)


def test_system_can_stop_thousands_of_entities() -> None:
    """L3: no task is left, and the statistics add up."""

    async def scenario(sim: Simulation) -> None:
        before = running_tasks()
        async with make_node(sim) as node:
            carts = open_shop(node)
            for number in range(3_000):
                carts.tell(ShardEnvelope(f"{number}", Put(number)))
                if number % 10 == 0:
                    carts.tell(ShardEnvelope(f"{number}", Leave()))
            await trio.sleep(1)
            assert node.report().actors == 2_701
        assert_no_message_lost(node)
        assert message_counts(node).handled == 3_300
        assert running_tasks() == before

    simulate(scenario, 1)


def test_entity_publishes_the_events_of_an_actor() -> None:
    """L14: its start, its dead letters and its end."""
    names = list[str]()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, trio.open_nursery() as nursery:
            carts = open_shop(node)
            await trio.sleep(1)

            async def watch(*, task_status: trio.TaskStatus[None]) -> None:
                async with node.events(Event) as events:
                    task_status.started()
                    async for event in events:
                        names.append(type(event).__name__)

            await nursery.start(watch)
            for message in (Put(1), Leave(), Put(2)):
                carts.tell(ShardEnvelope("a", message))
            await trio.sleep(1)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
    assert names == [ActorStarted.__name__, DeadLetter.__name__, "ActorStopped"]
