"""The receptionist between nodes: services are found on every node (R1), and subscribers get ordered listings (R2)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Deregister,
    Listing,
    Register,
    ServiceKey,
    Subscribe,
)
from casty_trio._base.errors import ProtocolError
from casty_trio._cluster.receptionist import registry as buckets, replication
from casty_trio._cluster.receptionist.registry import FullBucket, RegistryEntry
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.errors import UnsupportedTypeError, UsageError
from casty_trio.events import DeadLetter
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.helpers.internals import node_of, protocol_errors, runtime_of, services_of
from tests.helpers.long_cases import long_after
from tests.sim.shop import small_link

THREE = ("n1", "n2", "n3")


@dataclass(frozen=True)
class Say:
    text: str
    reply_to: ActorRef[str]


ECHO: ServiceKey[Say] = ServiceKey("echo")


def echo(name: str = "") -> Behavior[Say]:
    def receive(ctx: ActorContext[Say], message: Say) -> None:
        message.reply_to.tell(f"{message.text} from {name}")

    return Behaviors.receive(receive)


async def ask(system: ClusteredActorSystem, ref: ActorRef[Say]) -> str:
    reply: str = await system.ask(ref, lambda r: Say("hello", r))
    return reply


def spawn_echo(system: ClusteredActorSystem) -> None:
    """Spawn a discoverable echo actor."""
    system.spawn(Behaviors.discoverable(echo(system.node_id), key=ECHO), "echo")


def locations(listing: Listing[Any]) -> list[str]:
    return [f"{instance.node[0] if instance.node else ''}{instance.ref.path}" for instance in listing.instances]


async def locations_of(system: ClusteredActorSystem, key: ServiceKey[Any] = ECHO) -> list[str]:
    return locations(await system.lookup(key))


async def wait_until(condition: Callable[[], Any], timeout: float = 5.0) -> None:
    with trio.fail_after(timeout):
        while not await condition():  # noqa: ASYNC110 - it depends on several systems
            await trio.sleep(0.05)


async def wait_listed(nodes: Cluster, *expected: str, timeout: float = 5.0, names: tuple[str, ...] = ()) -> None:
    """Wait until the nodes list exactly the expected services."""

    async def all_agree() -> bool:
        return all([await locations_of(nodes.systems[name]) == list(expected) for name in names or nodes.systems])

    await wait_until(all_agree, timeout)


def test_services_are_found_on_every_node_and_reply() -> None:
    """R1: changes are visible on all nodes within 0.1 s."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form(*THREE, on_start=spawn_echo)
            await trio.sleep(0.1)
            await wait_listed(nodes, "n1/echo", "n2/echo", "n3/echo", timeout=0.1)
            one, three = nodes.systems["n1"], nodes.systems["n3"]
            listing = await one.lookup(ECHO)
            for instance in listing.instances:
                reply = await ask(one, instance.ref)
                assert instance.node is not None
                assert reply == f"hello from {instance.node[0]}"
            assert [each.ref for each in listing.instances] == [each.ref for each in (await three.lookup(ECHO)).instances]
            ref = three.actor_at("/echo")
            assert ref is not None
            await three.stop(ref)
            await trio.sleep(0.1)
            await wait_listed(nodes, "n1/echo", "n2/echo", timeout=0.1)
            own = one.actor_at("/echo")
            assert own is not None
            one.receptionist.tell(Deregister(ECHO, own))
            await trio.sleep(0.1)
            await wait_listed(nodes, "n2/echo", timeout=0.1)

    run(scenario)


def test_services_follow_nodes_that_join_leave_and_crash() -> None:
    """R1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=spawn_echo)
            nodes.start("n3", on_start=spawn_echo)
            await nodes.wait_formed(*THREE)
            await wait_listed(nodes, "n1/echo", "n2/echo", "n3/echo", timeout=1.0)
            sim.host("n2").terminate()
            await nodes.wait_ended("n2")
            await wait_listed(nodes, "n1/echo", "n3/echo", timeout=1.0)
            nodes.start("n4", on_start=spawn_echo)
            await nodes.wait_formed("n1", "n3", "n4")
            await wait_listed(nodes, "n1/echo", "n3/echo", "n4/echo", timeout=1.0)
            sim.host("n4").crash()
            await nodes.wait_formed("n1", "n3")
            await wait_listed(nodes, "n1/echo", "n3/echo", timeout=1.0)
            nodes.start("n4", on_start=spawn_echo)
            await nodes.wait_formed("n1", "n3", "n4")
            await wait_listed(nodes, "n1/echo", "n3/echo", "n4/echo", timeout=1.0)

    run(scenario)


def test_service_of_a_new_node_is_found_without_a_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "COMPARE_INTERVAL", 600.0)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            names = [f"n{number}" for number in range(1, 7)]
            await nodes.form(*names)
            nodes.start("n7", on_start=spawn_echo)
            await nodes.wait_formed(*names, "n7")
            await wait_listed(nodes, "n7/echo", timeout=0.1)

    run(scenario)


def test_subscriber_gets_one_listing_per_change_in_order() -> None:
    """R2: several changes in one step on another node arrive as one listing."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form(*THREE)
            received: list[list[str]] = []
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            monitor: ActorRef[Listing[Say]] = one.spawn(
                Behaviors.receive(lambda _, listing: received.append(locations(listing))), "monitor"
            )
            one.receptionist.tell(Subscribe(ECHO, monitor))
            for number in range(3):
                two.spawn(Behaviors.discoverable(echo(), key=ECHO), f"e{number}")
            await trio.sleep(1.0)
            assert received == [[], ["n2/e0", "n2/e1", "n2/e2"]]
            stopping = two.actor_at("/e1")
            assert stopping is not None
            await two.stop(stopping)
            await trio.sleep(1.0)
            two.spawn(echo(), "silent")
            await trio.sleep(5.0)
            assert received[2:] == [["n2/e0", "n2/e2"]]

    run(scenario)


def test_subscriber_gets_few_listings_while_many_actors_start() -> None:
    """R2: all changes within a twentieth of a second are one."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            received: list[int] = []
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            monitor: ActorRef[Listing[Say]] = one.spawn(
                Behaviors.receive(lambda _, listing: received.append(len(listing.instances))), "monitor"
            )
            one.receptionist.tell(Subscribe(ECHO, monitor))
            for _ in range(200):
                two.spawn(Behaviors.discoverable(echo(), key=ECHO))
                await trio.sleep(0.001)
            await trio.sleep(1.0)
            assert received[-1] == 200
            assert len(received) <= 10

    run(scenario)


def test_subscriber_may_live_on_another_node() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, messages=[Listing]) as nodes:
            await nodes.form("n1", "n2")
            received: list[list[str]] = []
            one, two = nodes.systems["n1"], nodes.systems["n2"]

            def receive(ctx: ActorContext[Listing[Any]], listing: Listing[Any]) -> None:
                received.append(locations(listing))

            monitor = one.spawn(Behaviors.receive(receive), "monitor")
            remote = two.resolve(monitor.address)
            two.receptionist.tell(Subscribe(ECHO, remote))
            spawn_echo(two)
            await trio.sleep(1.0)
            await one.stop(monitor)
            await trio.sleep(1.0)
            dead_letters = one.report().dead_letters
            spawn_echo(one)
            await trio.sleep(1.0)
            assert received == [[], ["n2/echo"]]
            assert one.report().dead_letters == dead_letters

    run(scenario)


@pytest.mark.parametrize("seed", long_after(1, range(5)))
def test_comparison_of_registries_repairs_lost_changes(seed: int) -> None:
    """R1: also through a third node, if two nodes cannot reach each other."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=None) as nodes:
            await nodes.form(*THREE)
            await trio.sleep(3.0)
            nodes.split(["n1"], ["n3"])
            spawn_echo(nodes.systems["n1"])
            await wait_listed(nodes, "n1/echo", timeout=4.0)
            ref = nodes.systems["n1"].actor_at("/echo")
            assert ref is not None
            await nodes.systems["n1"].stop(ref)
            await wait_listed(nodes, timeout=4.0)
            nodes.heal(["n1"], ["n3"])

    run(scenario, seed)


def test_services_are_found_while_callers_of_send_keep_a_connection_full() -> None:
    """R1: within 5 s."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, settings=small_link()) as nodes:
            await nodes.form("n1", "n2")
            await trio.sleep(3)
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            sink = one.resolve(two.spawn(Behaviors.ignore()).address)
            sim.network.set_conditions(Conditions(rate=100_000), between=("n1", "n2"))

            async def keep_sending() -> None:
                while True:
                    await sink.send(bytes(2_000))

            async with trio.open_nursery() as senders:
                for _ in range(50):
                    senders.start_soon(keep_sending)
                await trio.sleep(1)
                spawn_echo(one)
                await wait_listed(nodes, "n1/echo")
                senders.cancel_scope.cancel()

    run(scenario)


def test_each_side_of_a_partition_lists_its_services_until_they_merge() -> None:
    """R1: the downed node joins again as a new member, and its actors continue."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_downed="rejoin") as nodes:
            await nodes.form(*THREE, on_start=spawn_echo)
            nodes.split(["n1"], ["n2", "n3"])
            await wait_listed(nodes, "n2/echo", "n3/echo", timeout=20.0, names=("n2", "n3"))
            await wait_listed(nodes, "n1/echo", timeout=20.0, names=("n1",))
            nodes.systems["n1"].spawn(Behaviors.discoverable(echo("late"), key=ECHO), "late")
            nodes.heal(["n1"], ["n2", "n3"])
            await nodes.wait_formed(*THREE, within=60.0)
            await wait_listed(nodes, "n1/echo", "n1/late", "n2/echo", "n3/echo", timeout=3.0)
            for instance in (await nodes.systems["n2"].lookup(ECHO)).instances:
                await ask(nodes.systems["n2"], instance.ref)

    run(scenario)


def test_service_must_declare_its_message_types() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            unannotated: Behavior[Any] = Behaviors.receive(lambda _, message: None)
            with pytest.raises(UnsupportedTypeError, match=r"/x does not tell which messages it handles"):
                one.spawn(Behaviors.discoverable(unannotated, key=ECHO), "x")
            assert one.actor_at("/x") is None
            one.receptionist.tell(Register(ECHO, one.spawn(echo("n1"), "by_hand")))
            set_up = Behaviors.setup(lambda ctx: Behaviors.discoverable(echo("n1"), key=ECHO))
            one.spawn(set_up, "later")
            remote = two.resolve("casty://shop@n1:2000/by_hand")
            with pytest.raises(UsageError, match="its own node registers an actor"):
                two.receptionist.tell(Register(ECHO, remote))
            await wait_listed(nodes, "n1/by_hand", "n1/later")
            for instance in (await two.lookup(ECHO)).instances:
                assert await ask(two, instance.ref) == "hello from n1"

    run(scenario)


def test_message_to_a_stopped_service_is_a_dead_letter() -> None:
    """W8: a listed ref names one incarnation, not a later actor at the same path."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", on_start=spawn_echo)
            await wait_listed(nodes, "n1/echo", "n2/echo")
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            old = (await two.lookup(ECHO)).instances[0].ref
            own = one.actor_at("/echo")
            assert own is not None
            await one.stop(own)
            spawn_echo(one)
            await trio.sleep(0.5)
            new = (await two.lookup(ECHO)).instances[0].ref
            assert old != new
            async with one.events(DeadLetter) as dead_letters:
                old.tell(Say("hello", two.dead_letters))
                letter = await anext(dead_letters)
            assert isinstance(letter, DeadLetter)
            assert await ask(two, new) == "hello from n1"

    run(scenario)


def test_node_with_too_many_entries_is_disconnected() -> None:
    """W2: the memory for entries of other nodes is bounded."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=None) as nodes:
            await nodes.form("n1", "n2")
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            [connection] = node_of(two).connections
            entries = tuple(RegistryEntry("k" * 200, f"/{'x' * 200}{n}", n + 1) for n in range(5_000))
            connection.link.write(FrameKind.SERVICES, buckets.pack(FullBucket(runtime_of(two).uid, 7, entries)))
            await trio.sleep(1.0)
            assert protocol_errors(one) == 1
            assert await locations_of(one, ServiceKey("k" * 200)) == []
            with pytest.raises(ProtocolError):
                buckets.unpack(b"\x93\x01\x01")

    run(scenario)


def test_node_without_clients_forgets_the_keys_of_stopped_services() -> None:
    """Otherwise, keys that are used only once would fill its memory."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            for number in range(20):
                key: ServiceKey[Say] = ServiceKey(f"k{number}")
                await two.stop(two.spawn(Behaviors.discoverable(echo(), key=key)))
            await trio.sleep(1)
            for system in (one, two):
                services = services_of(system).receptionist
                assert (runtime_of(system).services.changed_names, services._client_entries) == ({}, {})

    run(scenario)
