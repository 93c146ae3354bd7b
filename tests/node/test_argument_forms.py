"""Forms of arguments that related parts of the API accept alike."""

import math
from dataclasses import dataclass
from datetime import timedelta
from inspect import Parameter, signature
from typing import Any, assert_type

import cattrs
import pytest
import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behaviors,
    ClusterClient,
    Entity,
    OneForOneStrategy,
    Queue,
    ServiceKey,
    SyncClient,
    Topic,
)
from casty_trio._durable.entities.options import options_of
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import make_client, make_node


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


@dataclass(frozen=True)
class Wallet:
    money: Money


def test_address_of_a_node_is_a_seed_and_a_contact_point() -> None:
    async def main(sim: Simulation) -> None:
        async with (
            make_node(sim) as one,
            make_node(sim, 2, seed_nodes=[one.address], required_quorum=2) as other,
            make_client(sim, contacts=[other.address]) as client,
        ):
            assert other.self_node.address in client.contact_points

    simulate(main, 1)


def test_infinite_limit_of_a_queue_is_no_limit() -> None:
    assert Queue(limit=math.inf, limit_per_key=math.inf) == Queue()


def test_restarts_may_have_no_limit() -> None:
    assert OneForOneStrategy(max_restarts=math.inf).max_restarts == math.inf


def test_times_of_an_entity_may_be_timedeltas() -> None:
    class Slow(Entity[Wallet], timeout=timedelta(minutes=1), event_retention=timedelta(hours=1)): ...

    assert (options_of(Slow).timeout, options_of(Slow).event_retention) == (60, 3600)


@pytest.mark.parametrize(
    ("function", "name"), [(Queue, "limit"), (ClusterClient, "client_host"), (ClusterClient.send, "local_affinity")]
)
def test_option_is_keyword_only(function: Any, name: str) -> None:
    assert signature(function).parameters[name].kind is Parameter.KEYWORD_ONLY


@pytest.mark.parametrize("client", [ClusterClient, SyncClient])
def test_system_name_is_required(client: Any) -> None:
    with pytest.raises(SettingsError, match="system_name is required"):
        client([("n1", 1)])


def test_entity_ref_of_a_node_takes_a_message_type() -> None:
    async def main(sim: Simulation) -> None:
        async with make_node(sim, messages=[str]) as node:
            node.spawn(Behaviors.sharded(lambda _: Behaviors.ignore()), "note")
            ref = assert_type(node.entity_ref("note", "a", message_type=str), ActorRef[str])
            assert ref == node.entity_ref("note", "a")

    simulate(main, 1)


def test_publishing_of_a_client_to_a_topic_of_pubsub_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main(sim: Simulation) -> None:
        async with make_node(sim, messages=[str]) as node, make_client(sim) as client:
            ref: ActorRef[str] = node.spawn(Behaviors.ignore())
            node.pubsub.subscribe("news", ref)
            node.pubsub.subscribe("both", ref)
            node.client_receptionist().register_subscriber("both", ref)
            for topic in ["news", "both", "unused"] * 2:
                client.publish(topic, "hello")
            await trio.sleep(1)

    simulate(main, 1)
    [warning] = [each for each in caplog.messages if "client.publish" in each]
    assert "news" in warning


async def test_local_system_stores_values_with_its_converter() -> None:
    def add(ctx: ActorContext[ActorRef[int]], state: Wallet, reply_to: ActorRef[int]) -> Wallet:
        reply_to.tell(state.money.cents)
        return Wallet(Money(state.money.cents + 1))

    store, converter = MemoryStore(), cattrs.Converter()
    converter.register_unstructure_hook(Money, lambda money: money.cents)
    converter.register_structure_hook(Money, lambda cents, _: Money(cents))
    for expected in range(2):
        async with ActorSystem(store=store, converter=converter) as system:
            ref = system.spawn(Behaviors.durable_state(initial_state=Wallet(Money(0)), on_command=add, entity_id="ann"))
            cents: int = await system.ask(ref, lambda reply_to: reply_to)
            assert cents == expected


def test_actor_at_refuses_a_service_key() -> None:
    key: Any = ServiceKey("payments")
    with pytest.raises(SettingsError, match="path"):
        ActorSystem().actor_at(key)


def test_follow_with_a_topic_names_follow_topic() -> None:
    topic: Any = Topic("prices")
    with pytest.raises(SettingsError, match="follow_topic"):
        ClusterClient([("127.0.0.1", 1)], "shop").follow(topic)
