"""Leases of singletons: an instance runs only while its node holds the lease (S13)."""

from itertools import pairwise
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, Behavior, Behaviors, OneForOneStrategy, Settings
from casty_trio._base.interfaces.lease import LeaseEvent
from casty_trio.errors import SettingsError
from casty_trio.events import LeaseAcquired, LeaseFailed, LeaseLost
from casty_trio.settings import ActorSettings, SingletonSettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.sharding.faulty_lease import HANG_SECONDS, MemoryLease
from tests.cluster.sharding.recorded_singleton import Close, Log, Msg, Note
from tests.cluster.sharding.several_nodes import collect_events
from tests.cluster.sharding.singletons import THREE, Refs, formed, leave, where
from tests.helpers.cancelled_nursery import fail_when_cancelled
from tests.sim.shop import assert_no_message_lost, make_node

QUICK = Settings(singletons=SingletonSettings(lease_interval=1.0, lease_timeout=0.5, lease_lost_after=4.0))


def test_singleton_runs_where_the_lease_is_held() -> None:
    """S13: the node renews the lease, and releases it when the singleton moves. So the next node gets it immediately."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with formed(sim, log, *THREE, singleton={"lease": lease, "stop_message": Close()}) as (nodes, refs):
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n1"
            assert lease.holder.startswith("n1-")
            await trio.sleep(20)
            renewals = lease.call_times("acquire")
            assert [round(b - a, 1) for a, b in pairwise(renewals)] == [5.0] * (len(renewals) - 1)
            await leave(nodes, "n1")
            left_at = trio.current_time()
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n2"
            assert trio.current_time() - left_at < 1
            assert len(lease.call_times("release")) == 1
            await nodes.systems["n2"].leave()
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n3"
        assert lease.holders == [*THREE]
        assert log.homes == [*THREE]

    run(scenario)


def test_singleton_waits_for_a_lease_that_is_taken() -> None:
    """S13: so do its messages. The node tries again every ``lease_interval`` seconds."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        lease.holder, lease.until = "thief", 20.0
        async with formed(sim, log, *THREE, singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            for name in THREE:
                for number in range(3):
                    refs[name].tell(Note(name, number))
            failed = collect_events(nodes.systems["n1"], LeaseFailed)
            await trio.sleep(19 - trio.current_time())
            assert log.homes == []
            assert {event.reason for event in failed} == {"somebody else has it"}
            assert 15 <= len(lease.calls) <= 20
            await trio.sleep(3)
            assert log.homes == ["n1"]
            assert [log.of(name) for name in THREE] == [[0, 1, 2]] * 3
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n1"

    run(scenario)


def test_singleton_moves_when_its_lease_is_lost() -> None:
    """S13: its messages wait, in order, until the next node has the lease."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with formed(sim, log, *THREE, singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            events = {name: collect_events(nodes.systems[name], LeaseEvent) for name in THREE}
            lease.steal(5.0)
            for number in range(40):
                refs["n2"].tell(Note("n2", number, work=0.1))
            await trio.sleep(1.6)
            assert log.running == []
            assert 0 < len(log.of("n2")) < 20
            refs["n2"].tell(Note("n2", 40))
            await trio.sleep(10)
            handled = log.of("n2")
            assert log.homes == ["n1", "n2"]
            assert handled == sorted(handled)
            assert len(set(range(41)) - set(handled)) <= 1, "only the cancelled message may be missing"
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n2"
            [lost] = events["n1"]
            assert isinstance(lost, LeaseLost)
            assert (lost.name, lost.reason) == ("boss", "somebody else has it")
            *failed, acquired = events["n2"]
            assert {event.reason for event in failed if isinstance(event, LeaseFailed)} == {"somebody else has it"}
            assert isinstance(acquired, LeaseAcquired)
            assert acquired.holder == lease.holder

    run(scenario)


def test_singleton_handles_nothing_when_its_lease_has_expired_while_the_machine_was_suspended() -> None:
    """S13: the scheduler's clock stands still meanwhile, so its deadlines come too late."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with formed(sim, log, "n1", singleton={"lease": lease}, settings=QUICK) as (_, refs):
            lease.steal(1_000.0)
            sim.host("n1").env.clock.jump(60.0)
            refs["n1"].tell(Note("n1", 1))
            await trio.sleep(30)
            assert log.of("n1") == []

    run(scenario)


def test_singleton_restarts_if_its_lease_has_expired_while_the_machine_was_suspended() -> None:
    """S13: the node gets the lease again immediately, but another one may have had it meanwhile."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with formed(sim, log, "n1", singleton={"lease": lease}, settings=QUICK) as (_, refs):
            await trio.sleep(3)
            assert log.homes == ["n1"]
            sim.host("n1").env.clock.jump(60.0)
            refs["n1"].tell(Note("n1", 1))
            await trio.sleep(5)
            assert log.homes == ["n1", "n1"]
            assert log.of("n1") == [1]

    run(scenario)


def test_lost_lease_is_released_when_the_actor_has_ended() -> None:
    """S13: the store gives the lease to the next holder immediately."""
    log = Log(stop_time=0.8)

    class WatchedLease(MemoryLease):
        async def release(self, holder: str) -> None:
            assert not log.running
            await super().release(holder)

    async def scenario(sim: Simulation) -> None:
        lease = WatchedLease()
        async with formed(sim, log, "n1", singleton={"lease": lease}, settings=QUICK):
            await trio.sleep(3)
            sim.host("n1").env.clock.jump(60.0)
            await trio.sleep(5)
            assert lease.call_times("release")
            assert log.homes == ["n1", "n1"]

    run(scenario)


def test_lease_is_released_after_a_renewal_that_is_under_way() -> None:
    """S13: a store that completes a cancelled renewal after the release would keep the next node waiting."""

    class ThreadLease(MemoryLease):
        """A cancelled call takes effect later, like one in a thread."""

        renewing = trio.Event()
        late = ""

        async def acquire(self, holder: str) -> bool:
            self.renewing.set()
            try:
                return await super().acquire(holder)
            except trio.Cancelled:
                self.late = holder
                raise

        async def release(self, holder: str) -> None:
            self.holder = self.late

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), ThreadLease(delay=0.3)
        async with formed(sim, log, "n1", "n2", singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            assert await nodes.systems["n2"].ask(refs["n2"], where) == "n1"
            lease.renewing = trio.Event()
            await lease.renewing.wait()
            await nodes.systems["n1"].leave()
            assert await nodes.systems["n2"].ask(refs["n2"], where) == "n2"

    run(scenario)


def test_lease_does_not_restart_an_instance_that_is_stopping_itself() -> None:
    """S13: the lease is lost while `post_stop` runs, and acquired again later."""

    async def scenario(sim: Simulation) -> None:
        started_at, lease = list[float](), MemoryLease()

        def set_up(_: ActorContext[Msg]) -> Behavior[Msg]:
            started_at.append(trio.current_time())
            return Behaviors.receive(lambda ctx, message: Behaviors.stopped())

        async def linger(_: ActorContext[Msg]) -> None:
            await trio.sleep(0.8)

        async with cluster(sim, settings=QUICK, messages=[Note]) as nodes:
            await nodes.form("n1")
            behavior = Behaviors.with_lifecycle(Behaviors.setup(set_up), post_stop=linger)
            boss = nodes.systems["n1"].spawn(Behaviors.singleton(behavior, lease=lease), "boss")
            await trio.sleep(0.9)
            lease.steal(3.0)
            boss.tell(Note("n1", 1))
            await trio.sleep(20)
            assert len(started_at) == 1

    run(scenario)


def test_singleton_that_loses_its_lease_while_it_restarts_starts_again() -> None:
    """S13: when its node has the lease again. Its messages wait."""

    async def scenario(sim: Simulation) -> None:
        handled, lease = list[int](), MemoryLease()

        async def linger(_: ActorContext[Any]) -> None:
            await trio.sleep(3)

        def receive(ctx: ActorContext[Note], message: Note) -> None:
            if message.number == 0:
                ctx.spawn(Behaviors.with_lifecycle(Behaviors.ignore(), post_stop=linger))
                raise RuntimeError("kaputt")
            handled.append(message.number)

        async with cluster(sim, settings=QUICK, messages=[Note]) as nodes:
            await nodes.form("n1")
            behavior = Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())
            boss = nodes.systems["n1"].spawn(Behaviors.singleton(behavior, lease=lease), "boss")
            await trio.sleep(0.9)
            lease.steal(5.0)
            for number in range(3):
                boss.tell(Note("n1", number))
            await trio.sleep(20)
            assert handled == [1, 2]

    run(scenario)


@pytest.mark.parametrize("fault", ["failing", "hanging", "deaf"])
def test_singleton_stops_when_its_lease_cannot_be_renewed(fault: str) -> None:
    """S13: one failed call has no effect. After ``lease_lost_after`` seconds the actor stops, even if the calls hang."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease(ttl=6.0)
        async with formed(sim, log, *THREE, singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            events = collect_events(nodes.systems["n1"], LeaseEvent)
            lease.failing = fault == "failing"
            lease.hanging = fault != "failing"
            lease.uncancellable = fault == "deaf"
            asked_at = lease.call_times("acquire")[-1]
            await trio.sleep(2)
            assert log.running == ["n1"]
            if fault == "failing":
                assert "the database is away" in events[0].reason
            elif fault == "hanging":
                assert events[0].reason == "it was not acquired within 0.5 s"
            await trio.sleep(asked_at + 4.05 - trio.current_time())
            assert log.running == [], "the actor stops before the lease expires"
            [lost] = [event for event in events if isinstance(event, LeaseLost)]
            assert lost.reason == "it was not confirmed for 4 s"
            lease.failing = lease.hanging = False
            assert await nodes.systems["n3"].ask(refs["n3"], where, timeout=2 * HANG_SECONDS) == "n2"

    run(scenario)


def test_singleton_moves_if_its_lease_cannot_be_released() -> None:
    """S13: `lease_timeout` limits the release. The next node gets the lease when it has expired."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease(ttl=6.0)
        async with formed(sim, log, *THREE, singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            failed = collect_events(nodes.systems["n1"], LeaseFailed)
            await trio.sleep(0.5)
            lease.hanging = True
            left_at = trio.current_time()
            await nodes.systems["n1"].leave()
            assert trio.current_time() - left_at < 4
            assert failed[-1].reason == "it was not released within 0.5 s"
            lease.hanging = False
            assert await nodes.systems["n3"].ask(refs["n3"], where, timeout=20.0) == "n2"
            assert 4 < trio.current_time() - left_at < 9

    run(scenario)


def test_singleton_starts_when_the_lease_of_a_crashed_node_has_expired() -> None:
    """S13: and when the crashed node was removed."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease(ttl=25.0)
        async with formed(sim, log, *THREE, singleton={"lease": lease}) as (nodes, refs):
            asked_at = lease.call_times("acquire")[-1]
            lease.crashed.add("n1")
            nodes.sim.host("n1").crash()
            log.running.clear()
            await nodes.wait_formed("n2", "n3", within=60.0)
            assert await nodes.systems["n3"].ask(refs["n3"], where, timeout=60.0) == "n2"
            assert 25 < trio.current_time() - asked_at < 32

    run(scenario)


def test_lease_prevents_a_second_instance_in_another_cluster() -> None:
    """S13, C6: for example if a partition is not resolved, or if an operator has made a mistake."""

    async def scenario(sim: Simulation) -> None:
        log, lease, refs = Log(), MemoryLease(ttl=10.0), Refs()
        on_start = log.on_start(refs, lease=lease)
        async with (
            cluster(sim, "n1", on_start=on_start, settings=QUICK) as one,
            cluster(sim, "n2", on_start=on_start, settings=QUICK) as other,
        ):
            await one.form("n1")
            await other.form("n2")  # a cluster of its own
            await trio.sleep(30)
            assert log.homes == ["n1"]
            lease.crashed.add("n1")
            sim.host("n1").crash()
            log.running.clear()
            assert await other.systems["n2"].ask(refs["n2"], where, timeout=30.0) == "n2"
        assert log.most == 1

    run(scenario)


def test_paused_node_handles_nothing_after_its_lease_has_expired() -> None:
    """S13: another node may have the lease after the pause."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease(ttl=6.0)
        keywords: dict[str, Any] = {"settings": QUICK, "downing": None}
        async with formed(sim, log, *THREE, singleton={"lease": lease}, **keywords) as (_, refs):
            sim.host("n1").pause()
            for number in range(5):
                refs["n2"].tell(Note("n2", number))
            await trio.sleep(8)
            lease.steal(10.0)
            sim.host("n1").resume()
            await trio.sleep(5)
            assert log.lines == []
            await trio.sleep(10)
            assert log.of("n2") == [*range(5)]
            assert log.homes == ["n1", "n2"]

    run(scenario)


@pytest.mark.parametrize("stop_time", [0.0, 10.0])
def test_minority_of_a_partition_releases_the_lease(stop_time: float) -> None:
    """S13 and C6: so the majority gets it immediately. The node may join again before its actor has ended."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(stop_time=stop_time), MemoryLease(ttl=1_000.0)
        keywords: dict[str, Any] = {"settings": Settings(actors=ActorSettings(hook_timeout=20.0)), "on_downed": "rejoin"}
        async with formed(sim, log, *THREE, singleton={"lease": lease}, **keywords) as (nodes, refs):
            nodes.split(["n1"], ["n2", "n3"])
            await nodes.wait_formed("n2", "n3", within=60.0)
            assert await nodes.systems["n3"].ask(refs["n3"], where, timeout=30.0) == "n2"
            nodes.heal(["n1"], ["n2", "n3"])
            await nodes.wait_formed(*THREE, within=60.0)
            await leave(nodes, "n2")
            await leave(nodes, "n3")
            assert await nodes.systems["n1"].ask(refs["n1"], where, timeout=30.0) == "n1"
            assert log.homes == [*THREE, "n1"]

    run(scenario)


def test_node_that_is_down_releases_the_lease_before_it_ends() -> None:
    """S13: also if the store takes some time."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease(ttl=1_000.0, delay=0.4)
        async with formed(sim, log, *THREE, singleton={"lease": lease}) as (nodes, refs):
            assert await nodes.systems["n3"].ask(refs["n3"], where) == "n1"
            nodes.systems["n2"].down("n1")
            await nodes.wait_ended("n1")
            assert await nodes.systems["n3"].ask(refs["n3"], where, timeout=30.0) == "n2"

    run(scenario)


def test_cancelled_node_releases_the_lease() -> None:
    """S13"""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        with trio.CancelScope() as scope:
            async with make_node(sim) as node:
                node.spawn(Behaviors.singleton(log.behavior("n1"), lease=lease), "boss")
                await trio.sleep(5)
                assert log.running == ["n1"]
                scope.cancel()
        assert lease.holder == ""

    run(scenario)


def test_stopped_singleton_does_not_request_its_lease() -> None:
    """S13: also if it was waiting for the lease."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        lease.holder, lease.until = "thief", 1e9
        async with make_node(sim, settings=QUICK) as node:
            boss = node.spawn(Behaviors.singleton(log.behavior("n1"), lease=lease), "boss")
            boss.tell(Note("n1", 1))
            await trio.sleep(5)
            await node.stop(boss)
            calls = len(lease.calls)
            await trio.sleep(5)
            assert len(lease.calls) == calls
            assert log.homes == []
            assert node.report().dead_letters == 1
            assert_no_message_lost(node)

    run(scenario)


def test_renewal_that_fails_when_the_singleton_stops_does_not_end_the_node() -> None:
    class FailingLease(MemoryLease):
        async def acquire(self, holder: str) -> bool:
            if self.holder:
                await fail_when_cancelled()
            return await super().acquire(holder)

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), FailingLease()
        async with make_node(sim, settings=QUICK) as node:
            boss = node.spawn(Behaviors.singleton(log.behavior("n1"), lease=lease), "boss")
            await trio.sleep(1.2)
            await node.stop(boss)
            await trio.sleep(1)
            assert log.homes == ["n1"]
            assert lease.holder == "", "the node has released the lease"

    run(scenario)


def test_late_release_does_not_affect_the_next_instance_on_the_node() -> None:
    """S13: the store completes a release that the node has given up, after the singleton was spawned again."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with make_node(sim, settings=QUICK) as node:
            boss = node.spawn(Behaviors.singleton(log.behavior("n1"), lease=lease), "boss")
            await trio.sleep(1)
            lease.hanging = lease.uncancellable = True
            await node.stop(boss)
            await trio.sleep(1)
            lease.hanging = lease.uncancellable = False
            node.spawn(Behaviors.singleton(log.behavior("n1"), lease=lease), "boss")
            for _ in range(80):
                await trio.sleep(0.5)
                assert lease.holder or not log.running
            assert log.homes == ["n1", "n1"]
            assert log.running == ["n1"]

    run(scenario)


def test_lease_does_not_restart_an_instance_that_has_stopped_itself() -> None:
    """L5: it stays stopped until the singleton moves."""

    async def scenario(sim: Simulation) -> None:
        log, lease = Log(), MemoryLease()
        async with formed(sim, log, "n1", "n2", singleton={"lease": lease}, settings=QUICK) as (nodes, refs):
            refs["n1"].tell(Close())
            await trio.sleep(1)
            lease.steal(3.0)
            await trio.sleep(10)
            assert log.homes == ["n1"]
            await leave(nodes, "n1")
            assert await nodes.systems["n2"].ask(refs["n2"], where, timeout=20.0) == "n2"

    run(scenario)


def test_lease_that_returns_none_is_an_error(caplog: pytest.LogCaptureFixture) -> None:
    """S13: its author has probably forgotten to return the result."""

    class ForgetfulLease(MemoryLease):
        async def acquire(self, holder: str) -> bool:
            reply: Any = None
            return reply  # type: ignore[no-any-return] # wrong on purpose

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=QUICK) as node:
            node.spawn(Behaviors.singleton(Log().behavior("n1"), lease=ForgetfulLease()), "boss")
            await trio.sleep(5)

    run(scenario)
    assert (
        "the lease of the singleton 'boss': it could not be acquired: casty_trio.errors.SettingsError: "
        "the result of acquire() must be True or False, not None" in caplog.text
    )


def test_lease_that_expires_while_its_previous_holder_runs_the_actor_is_refused() -> None:
    """S13: otherwise, two actors could run."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=QUICK) as node:
            with pytest.raises(SettingsError, match=r"'boss' expires after 5 s.* let it expire after 6 s or later"):
                node.spawn(Behaviors.singleton(Behaviors.ignore(), lease=MemoryLease(ttl=5.0)), "boss")

    run(scenario)


def test_invalid_lease_settings_are_refused() -> None:
    with pytest.raises(SettingsError, match="lease_lost_after"):
        SingletonSettings(lease_interval=5.0, lease_lost_after=5.0)
    with pytest.raises(SettingsError, match="lease"):
        Behaviors.singleton(Behaviors.ignore(), lease=5)  # type: ignore[arg-type]
