"""Messages through nodes that have not spawned the type, and types that are refused for a time."""

import gc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Settings,
    ShardEnvelope,
    Terminated,
)
from casty_trio._base.errors import ShardCountError
from casty_trio._client.refs import ClientEntityRef
from casty_trio._cluster.sharding.region import RETRY_REJECTED
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio.errors import AskTimeoutError, UnknownActorError
from casty_trio.events import DeadLetter
from casty_trio.settings import ShardingSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import PORT, Cluster, cluster
from tests.cluster.sharding.ask_load import AskLoad
from tests.cluster.sharding.several_nodes import Log, recorded_carts, watcher
from tests.helpers.internals import region_state
from tests.helpers.long_cases import long_after
from tests.sim.shop import (
    NAME,
    SHARDS,
    Carts,
    GetAll,
    Late,
    Leave,
    Msg,
    Put,
    cart,
    carts_of,
    entity_request,
    open_shop,
    request,
)

NODES = ("n1", "n2", "n3")
LOADING = 2.0
"""How long a node loads before it spawns its types, in seconds."""


def with_nodes(scenario: Callable[[Simulation, Cluster], Awaitable[None]], *, seed: int = 1) -> None:
    """Run a scenario with a cluster that has three seed nodes."""

    async def run(sim: Simulation) -> None:
        async with cluster(sim, *NODES) as nodes:
            await scenario(sim, nodes)

    simulate(run, seed)


def client_of(sim: Simulation, *contacts: str, number: int = 1) -> ClusterClient:
    """A client with these contact points."""
    return ClusterClient([(contact, PORT) for contact in contacts], NAME, env=sim.env(f"client-{number}"))


def test_contact_without_the_type_forwards_messages() -> None:
    """K1: from `tell`, `send` and `ask`. The contact does not know the classes of the messages."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        for name in ("n3", "n1"):
            async with client_of(sim, name) as client:
                carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
                carts.tell(ShardEnvelope(name, Put(1)))
                await carts.send(ShardEnvelope(name, Put(2)))
                assert await client.ask(carts, entity_request(name, GetAll)) == (1, 2)
                assert client.entity_ref("cart") == carts  # the contact knows the number of shards, too
        with pytest.raises(UnknownActorError):
            region_state(nodes.systems["n3"], "cart")

    with_nodes(scenario)


def test_client_of_a_node_that_has_just_joined_knows_the_types_of_the_others() -> None:
    """K1."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        async with client_of(sim, "n3") as client:
            assert client.num_shards("cart") == SHARDS

    with_nodes(scenario)


def test_leaving_node_sends_messages_that_wait_for_the_owner_of_a_shard() -> None:
    """C8: also if they have come after its own shards have moved."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        system = nodes.systems["n2"]
        async with client_of(sim, "n2"):
            sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "n2"))
            sim.host("n2").terminate()
            await trio.sleep(0.5)  # the node waits for a second for its silent client
            system.entity_ref("cart", "a").tell(Put(1))
            carts = open_shop(nodes.systems["n1"])
            assert await nodes.wait_ended("n2") is None
            assert await nodes.systems["n1"].ask(carts, entity_request("a", GetAll)) == (1,)

    with_nodes(scenario)


def test_client_learns_of_a_new_type_that_its_contact_has_not_spawned() -> None:
    """K1: without any other change in the cluster."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form(*NODES)
        async with client_of(sim, "n2") as client:
            await trio.sleep(5)
            open_shop(nodes.systems["n3"])
            await trio.sleep(2)
            assert client.num_shards("cart") == SHARDS

    with_nodes(scenario)


def test_client_learns_of_a_new_number_of_shards_of_a_type_that_its_contact_has_not_spawned() -> None:
    """K1: another node stops the type, and spawns it again."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form(*NODES)
        async with client_of(sim, "n2") as client:
            system = nodes.systems["n3"]
            await system.stop(open_shop(system))
            await trio.sleep(5)
            assert client.num_shards("cart") == SHARDS
            carts = carts_of(client)
            system.spawn(Behaviors.sharded(cart, num_shards=SHARDS + 1), "cart")
            await trio.sleep(5)
            assert client.num_shards("cart") == SHARDS + 1
            assert await client.ask(carts, entity_request("a", GetAll)) == ()  # the ref from before uses the new number, too

    with_nodes(scenario)


@dataclass(frozen=True)
class Total:
    """A reply whose class the contact does not know."""

    number: int


@dataclass(frozen=True)
class GetTotal:
    """Asks for a total."""

    reply_to: ActorRef[Total]


def total(entity_id: str) -> Behavior[GetTotal]:
    """An entity that replies with a total."""

    async def receive(ctx: ActorContext[GetTotal], message: GetTotal) -> None:
        message.reply_to.tell(Total(7))

    return Behaviors.receive(receive)


def test_contact_forwards_replies_and_messages_of_unknown_classes_to_clients() -> None:
    """W1."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form(
            "n1", "n2", on_start=lambda system: system.spawn(Behaviors.sharded(total, num_shards=SHARDS), "total")
        )
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        async with ClusterClient([("n3", PORT)], NAME, env=sim.env("client"), messages=[Total]) as client:
            totals: ActorRef[ShardEnvelope[GetTotal]] = client.entity_ref("total", num_shards=SHARDS)
            assert await client.ask(totals, entity_request("a", GetTotal)) == Total(7)
            received = list[Total]()
            local: ActorRef[Total] = client.spawn(Behaviors.receive(lambda ctx, message: received.append(message)))
            totals.tell(ShardEnvelope("a", GetTotal(local)))
            await trio.sleep(1)
            assert received == [Total(7)]

    with_nodes(scenario)


def test_messages_of_a_client_keep_their_order_when_the_type_appears() -> None:
    """W5: the contact holds the first ones, and the client then learns on which nodes the entities are."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        async with client_of(sim, "n1") as client:
            carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
            for number in range(100):
                if number == 20:
                    open_shop(nodes.systems["n2"])
                for each in "abcd":
                    carts.tell(ShardEnvelope(each, Put(number)))
                await trio.sleep(0.02)
            for each in "abcd":
                assert await client.ask(carts, entity_request(each, GetAll)) == (*range(100),)

    with_nodes(scenario)


def test_malformed_ref_in_a_forwarded_message_does_not_end_the_contact() -> None:
    """W1."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        async with client_of(sim, "n3") as client:
            carts: Any = client.entity_ref("cart", num_shards=SHARDS)
            carts.tell(ShardEnvelope("a", GetAll(ClientEntityRef(carts.refs, "cart", ""))))
            await trio.sleep(1)
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
        assert not nodes.errors

    with_nodes(scenario)


def test_node_without_the_type_reaches_its_entities() -> None:
    """Right after `wait_for`. The refs stay valid when the node spawns the type."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        system = await nodes.wait_started("n3")
        await system.wait_for(3)
        entity = system.entity_ref("cart", "ann")
        entity.tell(Put(1))
        await entity.send(Put(2))
        assert await system.ask(entity, request(GetAll)) == (1, 2)
        open_shop(system)
        assert await system.ask(entity, request(GetAll), timeout=20) == (1, 2)
        entity.tell(Put(3))
        assert (await system.ask(entity, request(GetAll), timeout=20))[-1] == 3

    with_nodes(scenario)


def test_message_sent_to_an_unknown_type_is_a_dead_letter() -> None:
    """L4: `send` waits for nothing, because there is no connection to an owner."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        system = nodes.systems["n2"]
        async with system.events(DeadLetter) as letters:
            await system.entity_ref("cart", "a").send(Put(1))
            with trio.fail_after(5):
                letter = await anext(letters)
        assert isinstance(letter, DeadLetter)
        assert letter.message == Put(1)

    with_nodes(scenario)


def test_ask_for_an_unknown_type_fails_after_three_seconds() -> None:
    """L5: a node of a starting cluster may spawn the type within this time."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        async with client_of(sim, "n1") as client:
            carts, before = carts_of(client), trio.current_time()
            with pytest.raises(UnknownActorError, match="n1 has no sharded type 'cart', and has found no member that hosts"):
                await client.ask(carts, entity_request("a", GetAll))
            assert 3.0 <= trio.current_time() - before < 3.5
            with pytest.raises(UnknownActorError, match="found no member"):
                await nodes.systems["n2"].ask(nodes.systems["n2"].entity_ref("cart", "a"), request(GetAll))

            async def open_later() -> None:
                await trio.sleep(LOADING)
                open_shop(nodes.systems["n2"])

            async with trio.open_nursery() as nursery:
                nursery.start_soon(open_later)
                assert await client.ask(carts, entity_request("a", GetAll)) == ()

    with_nodes(scenario)


def test_each_message_for_an_unknown_type_waits_for_three_seconds() -> None:
    """L5: not only the first message."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        async with client_of(sim, "n1") as client, trio.open_nursery() as nursery:
            carts_of(client).tell(ShardEnvelope("a", Put(1)))
            await trio.sleep(2.9)
            nursery.start_soon(client.ask, carts_of(client), entity_request("a", GetAll))
            await trio.sleep(1)
            open_shop(nodes.systems["n2"])

    with_nodes(scenario)


def test_ask_fails_after_the_last_host_has_left() -> None:
    """L5: also through a node that has forwarded messages to the type before."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2")
        nodes.start("n3", on_start=open_shop)
        await nodes.wait_formed(*NODES)
        async with client_of(sim, "n1") as client:
            assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            await nodes.systems["n3"].leave()
            with pytest.raises(UnknownActorError, match="found no member"):
                await client.ask(carts_of(client), entity_request("a", GetAll), timeout=20)

    with_nodes(scenario)


def test_node_that_has_stopped_the_type_forwards_messages() -> None:
    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        refs = dict[str, Carts]()
        await nodes.form("n1", "n2", on_start=lambda system: refs.update({system.node_id: open_shop(system)}))
        async with client_of(sim, "n1") as client:
            assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            await nodes.systems["n1"].stop(refs["n1"])
            for number in range(20):
                assert await client.ask(carts_of(client), entity_request(str(number), GetAll)) == ()

    with_nodes(scenario)


def open_proxy(system: ClusteredActorSystem) -> None:
    """Spawn the carts without hosting them."""
    system.spawn(Behaviors.sharded(cart, num_shards=SHARDS, proxy=True), "cart")


def test_waiting_sends_reach_an_entity_on_their_own_node() -> None:
    """The node spawns the type while `send` waits for a host."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_proxy)
        nodes.start("n3", settings=Settings(sharding=ShardingSettings(buffer=5)))
        system = await nodes.wait_started("n3")
        await system.wait_for(3)
        entity: ActorRef[Msg] = system.entity_ref("cart", "ann")
        async with trio.open_nursery() as senders:

            async def send() -> None:
                for number in range(20):
                    await entity.send(Put(number))

            senders.start_soon(send)
            await trio.sleep(1)
            open_shop(system)
        assert await system.ask(entity, request(GetAll)) == tuple(range(20))

    with_nodes(scenario)


def test_watch_survives_the_spawn_of_the_type_on_its_node() -> None:
    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_proxy)
        nodes.start("n3")
        system = await nodes.wait_started("n3")
        await system.wait_for(3)
        entity: ActorRef[Msg] = system.entity_ref("cart", "ann")
        entity.tell(Put(1))
        signals: list[Terminated] = []
        system.spawn(watcher(signals)).tell(entity)
        await trio.sleep(1)
        open_shop(system)
        await trio.sleep(10)
        assert signals == []
        entity.tell(Leave())
        await trio.sleep(1)
        assert len(signals) == 1

    with_nodes(scenario)


@pytest.mark.parametrize("seed", long_after(1, range(1, 3)))
def test_messages_keep_their_order_when_the_contact_spawns_and_stops_the_type(seed: int) -> None:
    """S2, L1: shards move to the contact and away again while a client and the node itself send messages."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        on_start = recorded_carts(log, refs)
        await nodes.form("n1", "n2", on_start=on_start)
        for name in (
            f"{kind}-{number}" for kind in ("client", "node") for number in range(6)
        ):  # the moving shards have state
            assert await nodes.systems["n1"].ask(refs["n1"], entity_request(name, GetAll), timeout=20) == ()
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        system, count = nodes.systems["n3"], 0
        async with client_of(sim, "n3") as client, trio.open_nursery() as tasks:
            carts: Carts = client.entity_ref("cart", num_shards=12)

            async def change() -> None:
                await trio.sleep(0.5)
                on_start(system)
                await trio.sleep(4)
                await system.stop(refs["n3"])

            tasks.start_soon(change)
            for count in range(600):
                for entity in range(6):
                    carts.tell(ShardEnvelope(f"client-{entity}", Put(count)))
                    system.entity_ref("cart", f"node-{entity}").tell(Put(count))
                await trio.sleep(0.01)
            await trio.sleep(5)
        assert len(log.handled) == 12
        for handled in log.handled.values():
            assert [number for _, number in handled] == list(range(count + 1))
        assert {node for handled in log.handled.values() for node, _ in handled} == set(NODES)

    with_nodes(scenario, seed=seed)


def test_node_without_the_type_decodes_entity_refs() -> None:
    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        refs = list[ActorRef[Any]]()

        def keep(ctx: ActorContext[ActorRef[Any]], ref: ActorRef[Any]) -> None:
            refs.append(ref)

        listener = nodes.systems["n3"].spawn(Behaviors.receive(keep), "listener")
        remote: ActorRef[Any] = nodes.systems["n1"].resolve(str(listener.address))
        remote.tell(nodes.systems["n1"].entity_ref("cart", "a"))
        await trio.sleep(1)
        assert await nodes.systems["n3"].ask(refs[0], request(GetAll)) == ()

    with_nodes(scenario)


def test_contact_forwards_messages_of_unknown_classes() -> None:
    """W1: the contact runs an older version of the program, in which the type takes other messages."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        def old(entity_id: str) -> Behavior[int]:
            return Behaviors.ignore()

        def on_start(system: ClusteredActorSystem) -> None:
            open_shop(system)
            ref = system.spawn(cart("x"), "listener")
            system.client_receptionist().register_service(ref)
            system.client_receptionist().register_subscriber("news", ref)

        nodes.start(
            "n3", on_start=lambda system: system.spawn(Behaviors.sharded(old, num_shards=SHARDS, proxy=True), "cart")
        )
        nodes.start("n1", on_start=on_start)
        await nodes.wait_formed("n1", "n3")
        async with client_of(sim, "n3") as client:
            for number in range(20):
                assert await client.ask(carts_of(client), entity_request(str(number), GetAll)) == ()
            service = client.service_ref("/listener")
            client.send("/listener", Put(1))
            assert await client.ask(service, request(GetAll)) == (1,)
            client.publish("news", Put(2))
            client.send_to_all("/listener", Put(3))
            assert await client.ask(service, request(GetAll)) == (1, 2, 3)

    with_nodes(scenario)


@pytest.mark.parametrize("seed", long_after(1, range(1, 3)))
def test_no_ask_fails_while_slow_starting_nodes_restart(seed: int) -> None:
    """S2, C8: each node restarts in turn, and spawns its type two seconds after its start."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        ready = {name: trio.Event() for name in NODES}

        async def load(system: ClusteredActorSystem) -> None:
            await trio.sleep(LOADING)
            open_shop(system)
            ready[system.node_id].set()

        async def restart(name: str) -> None:
            ready[name] = trio.Event()
            sim.host(name).terminate()
            await nodes.wait_ended(name)
            del nodes.errors[name]
            nodes.start(name, on_start=on_start)
            await ready[name].wait()

        def on_start(system: ClusteredActorSystem) -> None:
            tasks.start_soon(load, system)

        ask_load = AskLoad(
            "cart", SHARDS, lambda number: entity_request(f"user-{number % 50}", Late, number, 0.05), pause=0.05
        )
        async with trio.open_nursery() as tasks:
            await nodes.form(*NODES, on_start=on_start)
            for event in list(ready.values()):
                await event.wait()
            for number, name in enumerate(NODES):
                tasks.start_soon(ask_load.run, client_of(sim, name, *NODES, number=number))
            await trio.sleep(2)
            for name in NODES:
                await restart(name)
            await trio.sleep(2)
            ask_load.stop()
        assert ask_load.outcomes.pop("replied") > 500
        assert not ask_load.outcomes

    with_nodes(scenario, seed=seed)


# --- Refusals -----------------------------------------------------------------


def spawn_with(**settings: Any) -> Callable[[ClusteredActorSystem], Any]:
    return lambda system: system.spawn(Behaviors.sharded(cart, **settings), "cart")


@pytest.mark.parametrize("end", ["leave", "stop"])
@pytest.mark.parametrize("settings", [{"num_shards": 5}, {"num_shards": SHARDS, "role": "web"}], ids=["shards", "role"])
def test_refused_type_starts_when_conflicting_nodes_are_gone(end: str, settings: dict[str, Any]) -> None:
    """S5: the other nodes leave or stop the type. The refused node need not spawn it again."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        old = dict[str, Carts]()
        await nodes.form("n1", "n2", on_start=lambda system: old.update({system.node_id: open_shop(system)}))
        nodes.start("n3", roles=["web"])
        await nodes.wait_formed(*NODES)
        new = nodes.systems["n3"]
        carts: Carts = spawn_with(**settings)(new)
        with pytest.raises(ShardCountError):
            await new.ask(carts, entity_request("a", GetAll))
        for name in ("n1", "n2"):
            with pytest.raises(ShardCountError):
                await new.ask(carts, entity_request("a", GetAll))
            if end == "leave":
                await nodes.systems[name].leave()
            else:
                await nodes.systems[name].stop(old[name])
        await new.wait_for(1)
        await trio.sleep(RETRY_REJECTED)
        assert await new.ask(carts, entity_request("a", GetAll)) == ()

    with_nodes(scenario)


def test_node_does_not_register_a_refused_type_after_stopping_it() -> None:
    """S5."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=open_shop)
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        system = nodes.systems["n3"]
        carts: Carts = spawn_with(num_shards=5)(system)
        with pytest.raises(ShardCountError):
            await system.ask(carts, entity_request("a", GetAll))
        await system.stop(carts)
        await trio.sleep(10)  # a task that repeats the registration would run on

    with_nodes(scenario)


def test_refused_daemons_start_when_conflicting_nodes_are_gone() -> None:
    """S5: without a message."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        started = list[tuple[str, int]]()

        def workers(count: int) -> Callable[[ClusteredActorSystem], None]:
            def on_start(system: ClusteredActorSystem) -> None:
                def worker(index: int, _: int) -> Behavior[Msg]:
                    started.append((system.node_id, index))
                    return cart(str(index))

                system.spawn(Behaviors.daemons(worker, count), "workers")

            return on_start

        await nodes.form("n1", "n2", on_start=workers(2))
        nodes.start("n3", on_start=workers(3))
        await nodes.wait_formed(*NODES)
        await trio.sleep(3)
        assert not [each for each in started if each[0] == "n3"]
        for name in ("n1", "n2"):
            await nodes.systems[name].leave()
        await trio.sleep(3)
        assert sorted(each for each in started if each[0] == "n3") == [("n3", index) for index in range(3)]

    with_nodes(scenario)


@pytest.mark.parametrize("seed", long_after(1, range(1, 6)))
def test_type_takes_messages_after_it_restarts_on_all_nodes(seed: int) -> None:
    """Immediately, from each node and from clients."""

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        refs = dict[str, Carts]()
        await nodes.form(*NODES, on_start=lambda system: refs.update({system.node_id: open_shop(system)}))
        async with client_of(sim, "n2") as client:
            for name in NODES:
                assert await nodes.systems[name].ask(refs[name], entity_request(name, GetAll)) == ()
            assert await client.ask(carts_of(client), entity_request("x", GetAll)) == ()
            for name in NODES:
                await nodes.systems[name].stop(refs[name])
            restarted = {name: open_shop(nodes.systems[name]) for name in NODES}
            for number in range(20):
                assert await client.ask(carts_of(client), entity_request(str(number), GetAll)) == ()
                for name in NODES:
                    assert await nodes.systems[name].ask(restarted[name], entity_request(str(number), GetAll)) == ()

    with_nodes(scenario, seed=seed)


@dataclass(frozen=True)
class Question:
    """Gets its reply after a delay in seconds."""

    delay: float
    reply_to: ActorRef[str]


@pytest.mark.parametrize("end", ["reply", "cancellation", "timeout"])
def test_nodes_keep_no_message_of_an_ended_ask(end: str) -> None:
    """Deadlines that are still an hour away, for example, keep only the reply refs."""
    delay, timeout = (0.0 if end == "reply" else 10.0), (4.0 if end == "timeout" else 3600.0)

    async def reply(ctx: ActorContext[Question], question: Question) -> None:
        await trio.sleep(question.delay)
        question.reply_to.tell("reply")

    def entity(entity_id: str) -> Behavior[Question]:
        return Behaviors.receive(reply)

    def on_start(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(entity, num_shards=SHARDS), "question")

    async def scenario(sim: Simulation, nodes: Cluster) -> None:
        await nodes.form("n1", "n2", on_start=on_start)
        nodes.start("n3")
        await nodes.wait_formed(*NODES)
        node = nodes.systems["n3"]
        async with client_of(sim, "n3") as client:
            questions: ActorRef[ShardEnvelope[Question]] = client.entity_ref("question", num_shards=SHARDS)
            with trio.move_on_after(5), suppress(AskTimeoutError):
                await node.ask(node.entity_ref("question", "a"), request(Question, delay), timeout=timeout)
            with trio.move_on_after(5), suppress(AskTimeoutError):
                await client.ask(questions, entity_request("b", Question, delay), timeout=timeout)
            await trio.sleep(10)
            gc.collect()
            assert not [each for each in gc.get_objects() if type(each) in {Question, EncodedMessage}]

    with_nodes(scenario)
