"""Messages of entities whose move or node fails: they are handled or become dead letters, and asks end (S2, L4, L5)."""

import math
from collections import Counter
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Settings
from casty_trio._actors.behaviors.allocation import is_deterministic
from casty_trio._base.interfaces.events import HandOffFinished, HandOffStarted
from casty_trio._base.refs.entity import shard_of
from casty_trio._cluster.sharding.coordinator import ShardCoordinator
from casty_trio._cluster.sharding.messages import AssignmentsAck, RegionReport
from casty_trio.cluster import ExplicitShards, LeastShards, RendezvousHash, ShardHost
from casty_trio.errors import AskError
from casty_trio.events import DeadLetter
from casty_trio.settings import ActorSettings, ShardingSettings
from tests.cluster.membership.simulated_clusters import Cluster
from tests.cluster.sharding.asking_entities import IDS, SHARDS, SMALL, Note, Received, Work, ids_on, opener, work
from tests.cluster.sharding.nodes import make_coordinator, make_member
from tests.cluster.sharding.several_nodes import collect_events, run_cluster
from tests.cluster.sharding.stores import FaultyStore
from tests.helpers.internals import region_state, shard_homes
from tests.sim.shop import request


class Unencodable:
    """Message type that cannot be encoded, because it has no fields."""


def test_messages_that_cannot_be_encoded_become_dead_letters() -> None:
    """W4, L4: also while the owner of the shard is unknown, and in the mailbox of a moving entity. No node fails."""

    async def scenario(cluster: Cluster) -> None:
        received: Received = {}
        on_start = opener(received, allocation=ExplicitShards(dict.fromkeys(range(SHARDS), "n2")))
        await cluster.form("n1", on_start=on_start, check_serialization=False)
        system = cluster.systems["n1"]
        dead_letters = collect_events(system, DeadLetter)
        await trio.sleep(2)
        ref: ActorRef[Any] = system.entity_ref("worker", "a")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work, system, "a")
            await trio.sleep(0.5)
            for message in (Note(1), Unencodable(), Note(2)):
                ref.tell(message)
            cluster.start("n2", on_start=on_start, check_serialization=False)
            await cluster.wait_formed("n1", "n2")
        await trio.sleep(3)
        system.entity_ref("worker", "a").tell(Note(3))
        cluster.systems["n2"].entity_ref("worker", "a").tell(Note(4))
        await trio.sleep(1)
        assert Counter(number for _, number in received["a"]) == Counter([1, 2, 3, 4])
        assert cluster.errors == {}
        for event in dead_letters:
            assert isinstance(event.message, Unencodable)
            assert "cannot be sent" in event.reason

    run_cluster(1, scenario)


def test_asks_and_messages_of_a_moving_shard_fail_when_its_node_is_downed() -> None:
    """L4, L5: one entity of the shard has stopped for the move, and another one has not yet."""

    async def scenario(cluster: Cluster) -> None:
        on_start = opener({}, allocation=ExplicitShards(dict.fromkeys(range(SHARDS), "n2"), otherwise=LeastShards()))
        settings = Settings(
            actors=ActorSettings(grace=20.0), sharding=ShardingSettings(drain_timeout=0.5, hand_off_timeout=60)
        )
        await cluster.form("n1", "n3", on_start=on_start, settings=settings, on_downed="rejoin")
        await trio.sleep(5)
        system = cluster.systems["n1"]
        dead_letters = collect_events(system, DeadLetter)
        one, *others = ids_on(system, "n1")
        other = next(each for each in others if shard_of(one, SHARDS) == shard_of(each, SHARDS))
        errors = list[type[BaseException]]()

        async def ask(entity: str, seconds: float) -> None:
            ref: ActorRef[Any] = system.entity_ref("worker", entity)
            with pytest.raises(AskError) as caught:
                await system.ask(ref, request(Work, seconds, ()), timeout=200.0)
            errors.append(caught.type)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, one, 100.0)
            nursery.start_soon(partial(work, system, other, seconds=4.0))
            await trio.sleep(0.2)
            nursery.start_soon(ask, other, 50.0)
            await trio.sleep(0.2)
            system.entity_ref("worker", other).tell(Note(7))
            cluster.start("n2", on_start=on_start, settings=settings, on_downed="rejoin")
            await cluster.wait_formed("n1", "n2", "n3")
            await trio.sleep(6)
            downed_at = trio.current_time()
            cluster.systems["n3"].down("n1")
        assert trio.current_time() - downed_at < 5
        assert len(errors) == 2
        assert Note(7) in [event.message for event in dead_letters]

    run_cluster(3, scenario)


def test_late_leave_forwards_the_queued_tells() -> None:
    """S2, L4: an entity is still busy after ``leave_timeout``, because its handler cannot be cancelled."""
    notes: list[tuple[str, Note]] = []

    async def receive(ctx: Any, message: Work | Note) -> None:
        if isinstance(message, Note):
            notes.append((ctx.system.node_id, message))
            return
        with trio.CancelScope(shield=True):
            await trio.sleep(3)
        await trio.sleep_forever()

    def worker(entity_id: str) -> Behavior[Work | Note]:
        return Behaviors.receive(receive)

    async def scenario(cluster: Cluster) -> None:
        def on_start(system: ClusteredActorSystem) -> None:
            system.spawn(Behaviors.sharded(worker, num_shards=12), "worker")

        settings = Settings(actors=ActorSettings(grace=5.0), sharding=ShardingSettings(leave_timeout=1.0))
        await cluster.form("n1", "n2", on_start=on_start, settings=settings)
        await trio.sleep(5)
        system = cluster.systems["n1"]
        dead_letters = collect_events(system, DeadLetter)
        ref: ActorRef[Any] = system.entity_ref("worker", ids_on(system, "n1")[0])
        ref.tell(Work(100.0, (), ref))
        ref.tell(Note(1))
        await trio.sleep(0.1)
        cluster.sim.host("n1").terminate()
        assert await cluster.wait_ended("n1") is None
        assert [(type(event.message), event.reason) for event in dead_letters] == [
            (Work, "its handler was cancelled: the actor had to stop"),
        ]
        assert notes == [("n2", Note(1))]

    run_cluster(2, scenario)


def test_asks_get_replies_after_their_shard_has_left_the_node() -> None:
    """C8, S2, L5: replies go back the way that the asks came."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.form("n1", "n2", "n3", on_start=opener({}))
        await trio.sleep(3)
        system = cluster.systems["n3"]
        entity = ids_on(system, "n1")[0]
        async with trio.open_nursery() as nursery:
            for _ in range(16):
                nursery.start_soon(partial(work, system, entity, seconds=0.5))
            await trio.sleep(0.1)
            cluster.sim.host("n1").terminate()
        assert await cluster.wait_ended("n1") is None

    run_cluster(3, scenario)


def test_coordinator_uses_the_strategy_of_its_own_node() -> None:
    """S4: also if another node has spawned the type first."""

    async def scenario(cluster: Cluster) -> None:
        allocation = ExplicitShards(dict.fromkeys(range(SHARDS), "n1"))
        await cluster.form("n1", "n2")
        opener({})(cluster.systems["n2"])
        await trio.sleep(0.5)
        opener({}, allocation=allocation)(cluster.systems["n1"])
        await trio.sleep(10)
        owners = {owner.node_id for owner in shard_homes(cluster.systems["n2"], "worker") if owner is not None}
        assert owners == {"n1"}

    run_cluster(1, scenario)


def test_leaving_node_does_not_wait_for_the_rebalance_interval() -> None:
    """C8: its shards move immediately."""

    async def scenario(cluster: Cluster) -> None:
        settings = Settings(sharding=ShardingSettings(rebalance_interval=300.0))
        await cluster.form("n1", "n2", on_start=opener({}, allocation=RendezvousHash()), settings=settings)
        await trio.sleep(2)
        left_at = trio.current_time()
        cluster.sim.host("n1").terminate()
        assert await cluster.wait_ended("n1") is None
        assert trio.current_time() - left_at < 2
        await work(cluster.systems["n2"], "a")

    run_cluster(2, scenario)


class CountingStrategy(LeastShards):
    """Strategy of a program. It may depend on anything, so the coordinator calls it again and again."""

    calls = 0

    def rebalance(self, hosts: Any, moving: int) -> dict[int, ShardHost]:
        type(self).calls += 1
        return {}


def test_idle_coordinator_calls_no_deterministic_strategy() -> None:
    """S4: its result can only change when hosts or shards do."""

    def idle_coordinator(strategy: Any) -> ShardCoordinator:
        coordinator = make_coordinator(strategy=strategy)
        coordinator.set_members(0.0, [make_member(1, "a")], unreachable=False)
        coordinator.receive(0.0, 1, RegionReport(coordinator.term, 1, 0, True, True))
        coordinator.receive(0.0, 1, AssignmentsAck(coordinator.term, 99, (0, 1)))
        for now in range(1, 10):
            coordinator.tick(float(now))
        return coordinator

    assert is_deterministic(LeastShards())
    assert is_deterministic(ExplicitShards({0: "n1"}))
    assert not is_deterministic(CountingStrategy())
    assert not is_deterministic(ExplicitShards({0: "n1"}, otherwise=CountingStrategy()))
    assert idle_coordinator(LeastShards()).next_wakeup == math.inf
    assert idle_coordinator(CountingStrategy()).next_wakeup < math.inf
    assert CountingStrategy.calls >= 8


def test_node_that_rejoins_reaches_all_entities() -> None:
    """C6, S3: also if more messages were waiting for a node than its connection had room for."""

    async def scenario(cluster: Cluster) -> None:
        received: Received = {}
        await cluster.form("n1", "n2", "n3", on_start=opener(received), on_downed="rejoin", settings=SMALL)
        await trio.sleep(3)
        system = cluster.systems["n3"]
        remote_entity = ids_on(system, "n1")[0]
        cluster.split(["n3"], ["n1", "n2"])
        for _ in range(200):
            with trio.move_on_after(0.1):
                await system.entity_ref("worker", remote_entity).send(Note(2, bytes(2_000)))
        await trio.sleep(40)
        cluster.heal(["n3"], ["n1", "n2"])
        await cluster.wait_formed("n1", "n2", "n3")
        for entity in IDS:
            await work(system, entity, seconds=0.0)

    run_cluster(3, scenario)


def test_remembered_entities_are_stored_after_a_cancelled_move() -> None:
    """S6: the store was busy during the move. Its outstanding calls follow when the shard stays."""
    store = FaultyStore()

    async def scenario(cluster: Cluster) -> None:
        def on_start(system: ClusteredActorSystem) -> None:
            silent: ActorRef[Any] = system.spawn(Behaviors.ignore(), "silent")

            def waiting(entity_id: str) -> Behavior[Note]:
                async def receive(ctx: ActorContext[Note], message: Note) -> None:
                    if message.number:
                        _: object = await ctx.ask(silent, lambda r: r, timeout=600.0)

                return Behaviors.receive(receive)

            allocation = ExplicitShards({0: "n1", 1: "n2"})
            system.spawn(Behaviors.sharded(waiting, num_shards=2, remember_entities=True, allocation=allocation), "waiting")

        await cluster.form("n1", on_start=on_start, store=store)
        await trio.sleep(3)
        system = cluster.systems["n1"]
        finished, started = collect_events(system, HandOffFinished), collect_events(system, HandOffStarted)
        for entity in IDS:
            system.entity_ref("waiting", entity).tell(Note(0))
        for shard in (0, 1):
            system.entity_ref("waiting", next(each for each in IDS if shard_of(each, 2) == shard)).tell(Note(1))
        await trio.sleep(3)
        store.delay = 0.1
        cluster.start("n2", on_start=on_start, store=store)
        number = 0
        while not started:
            system.entity_ref("waiting", f"new-{number}").tell(Note(0))
            number += 1
            await trio.sleep(0.03)
        await trio.sleep(4)
        assert finished
        assert not any(event.moved for event in finished)
        running = {entity for ids in region_state(system, "waiting").values() for entity in ids}
        assert running == store.remembered_ids()
        assert len(running) == len(IDS) + number

    run_cluster(1, scenario)
