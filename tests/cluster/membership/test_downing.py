"""Downing in whole clusters: strategies, the lease, and the end of downed nodes."""

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio.cluster import Decision, DownAll, DowningStrategy, KeepLease, KeepOldest, Situation, StaticQuorum
from casty_trio.errors import NodeDownedError
from casty_trio.events import ClusterState, MemberRemoved
from casty_trio.leases import Lease
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.remote.nodes import sink
from tests.helpers.cancelled_nursery import fail_when_cancelled
from tests.helpers.internals import is_downed, member_of, node_of, runtime_of

NODES = ("n1", "n2", "n3", "n4", "n5")
MINORITY, MAJORITY = ("n1", "n2"), ("n3", "n4", "n5")


class FirstNameLease(Lease):
    """A lease that all nodes can reach. It belongs to the first name that requests it."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.unavailable = False

    async def acquire(self, name: str) -> bool:
        await trio.sleep(0.1)
        if self.unavailable:
            raise OSError("the store is unavailable")
        self.requests.append(name)
        return name == self.requests[0]

    async def release(self, name: str) -> None:
        assert name not in self.requests, "a node only tests the connection with a name that has no lease"
        if self.unavailable:
            raise OSError("the store is unavailable")


class ExpiringLease(Lease):
    """A lease that another name gets 40 seconds after the last request of its holder."""

    def __init__(self) -> None:
        self._holder = ""
        self._expires_at = 0.0

    async def acquire(self, name: str) -> bool:
        now = trio.current_time()
        if name != self._holder and now < self._expires_at:
            return False
        self._holder, self._expires_at = name, now + 40
        return True

    async def release(self, name: str) -> None:
        assert name != self._holder, "a node only tests the connection with a name that has no lease"


@pytest.mark.parametrize(
    ("strategy", "remaining"),
    [(StaticQuorum(3), MAJORITY), (KeepOldest(), MINORITY), (DownAll(), ())],
    ids=["quorum", "oldest", "all"],
)
def test_c6_strategy_keeps_at_most_one_side_of_a_partition(strategy: DowningStrategy, remaining: tuple[str, ...]) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=strategy) as nodes:
            await nodes.form("n1")
            nodes.start(*NODES[1:])
            await nodes.wait_formed(*NODES)
            await trio.sleep(5)
            nodes.split(MINORITY, MAJORITY)
            for name in NODES:
                if name not in remaining:
                    assert isinstance(await nodes.wait_ended(name), NodeDownedError)
            if remaining:
                await nodes.wait_formed(*remaining)

    run(scenario)


@pytest.mark.parametrize("pass_lease", [True, False])
def test_side_that_gets_the_lease_stays(pass_lease: bool) -> None:
    """C6: `KeepLease` accepts a lease or only its function."""
    lease = FirstNameLease()

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(lease if pass_lease else lease.acquire)) as nodes:
            await nodes.form(*NODES)
            nodes.split(MINORITY, MAJORITY)
            for name in MINORITY:
                assert isinstance(await nodes.wait_ended(name), NodeDownedError)
            await nodes.wait_formed(*MAJORITY)
            assert len(set(lease.requests)) == 2, "each side requests the lease with one name"

    run(scenario)


def test_own_strategy_can_leave_the_decision_to_a_lease() -> None:
    keep_lease = KeepLease(FirstNameLease())

    class Delegating(DowningStrategy):
        def decide(self, situation: Situation) -> Decision:
            return keep_lease.decide(situation)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=Delegating()) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n3").crash()
            await nodes.wait_formed("n1", "n2")

    run(scenario)


def test_paused_node_of_two_ends_although_the_lease_has_expired() -> None:
    """C6: it is refused by the other node, which has removed it."""
    link = LinkSettings(keep_alive=1.0, dead_after=3.0)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", downing=KeepLease(ExpiringLease()), settings=link) as nodes:
            await nodes.form("n1", "n2")
            sim.host("n2").pause()
            await trio.sleep(60)
            sim.host("n2").resume()
            with trio.fail_after(30):
                assert isinstance(await nodes.wait_ended("n2"), NodeDownedError)
            assert nodes.agreed("n1")

    run(scenario)


def test_nodes_that_cannot_request_the_lease_end() -> None:
    lease = FirstNameLease()
    lease.unavailable = True

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(lease.acquire)) as nodes:
            await nodes.form(*NODES)
            nodes.split(MINORITY, MAJORITY)
            for name in NODES:
                assert isinstance(await nodes.wait_ended(name), NodeDownedError)

    run(scenario)


def test_lease_is_still_valid_after_the_node_with_the_lowest_address_has_returned() -> None:
    """C6: the nodes request it in the same name at the next crash."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NODES[:4], downing=KeepLease(ExpiringLease())) as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.start("n4")  # the youngest member, so the lease is not in its name
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            sim.host("n1").crash()
            await nodes.wait_formed("n2", "n3", "n4")
            crashed_at = trio.current_time()
            nodes.start("n1")
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            sim.host("n4").crash()
            await nodes.wait_formed("n1", "n2", "n3")
            assert trio.current_time() < crashed_at + 40

    run(scenario)


@pytest.mark.parametrize("failures", [1, 1000])
def test_node_whose_requests_for_the_lease_fail_stops_nobody(failures: int) -> None:
    """C6: the request is repeated, and another node of this side may get the lease."""
    lease, failed = FirstNameLease(), 0

    async def acquire(name: str) -> bool:
        nonlocal failed
        if failed < failures:
            failed += 1
            raise OSError("too many clients")
        return await lease.acquire(name)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(lease)) as nodes:
            nodes.start("n2", downing=KeepLease(acquire))
            nodes.start("n1", "n3", "n4", "n5")
            await nodes.wait_formed(*NODES)
            sim.host("n5").crash()
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            await trio.sleep(10)
            assert nodes.agreed("n1", "n2", "n3", "n4")

    run(scenario)


def test_larger_side_that_cannot_request_the_lease_ends_before_the_other_one_removes_it() -> None:
    """C6: also if most of its nodes notice the partition two seconds later."""
    has_ended: list[bool] = []

    async def fail(name: str) -> bool:
        raise OSError("the store is unavailable")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(FirstNameLease())) as nodes:
            nodes.start(*MINORITY)
            nodes.start(*MAJORITY, downing=KeepLease(fail))
            await nodes.wait_formed(*NODES)
            await trio.sleep(5)
            larger_side = [nodes.systems[name] for name in MAJORITY]

            def record(ctx: object, event: MemberRemoved) -> None:
                has_ended.extend(map(is_downed, larger_side))

            for name in MINORITY:
                system = nodes.systems[name]
                system.event_stream.subscribe(system.spawn(Behaviors.receive(record)), MemberRemoved)
            nodes.split(["n1"], MAJORITY)
            await trio.sleep(2)
            nodes.split(["n2"], MAJORITY)
            await nodes.wait_formed(*MINORITY)

    run(scenario)
    assert has_ended
    assert all(has_ended)


def test_nodes_end_as_downed_if_their_strategy_fails() -> None:
    """C6: the error names the failure."""

    class Failing(DowningStrategy):
        def decide(self, situation: Situation) -> Decision:
            raise ZeroDivisionError("mine")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=Failing()) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n3").crash()
            for name in ("n1", "n2"):
                error = await nodes.wait_ended(name)
                assert isinstance(error, NodeDownedError)
                assert "the downing strategy failed with ZeroDivisionError: mine, stopping this node" in str(error)

    run(scenario)


def test_starting_node_logs_that_its_lease_cannot_be_requested(caplog: pytest.LogCaptureFixture) -> None:
    lease = FirstNameLease()
    lease.unavailable = True

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(lease)) as nodes:
            await nodes.form("n1")

    run(scenario)
    text = "the lease of KeepLease cannot be requested, so all nodes may stop when a member fails"
    assert [(each.levelname, each.getMessage()) for each in caplog.records if "lease" in each.getMessage()] == [
        ("ERROR", f"n1: {text}; check its address and account: OSError: the store is unavailable")
    ]


def test_lease_that_cannot_be_requested_is_logged_once_when_a_member_has_failed(caplog: pytest.LogCaptureFixture) -> None:
    async def fail(name: str) -> bool:
        raise OSError("the store is unavailable")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", downing=KeepLease(fail)) as nodes:
            await nodes.form("n1", "n2")
            sim.host("n2").crash()
            await nodes.wait_ended("n1")

    run(scenario)
    assert caplog.text.count("cannot be requested: OSError: the store is unavailable") == 1
    assert not any(record.exc_info for record in caplog.records)


def test_lease_request_that_fails_at_its_timeout_counts_as_a_refusal() -> None:
    async def acquire(name: str) -> bool:
        await fail_when_cancelled()
        return True

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=KeepLease(acquire)) as nodes:
            await nodes.form(*NODES)
            nodes.split(MINORITY, MAJORITY)
            for name in NODES:
                assert isinstance(await nodes.wait_ended(name), NodeDownedError)

    run(scenario)


async def _refuse(name: str) -> bool:
    return False


async def _hang(name: str) -> bool:
    await trio.sleep_forever()
    return True


async def _fail(name: str) -> bool:
    raise OSError("the store is unavailable")


async def _return_string(name: str) -> bool:
    return "no"  # type: ignore[return-value] # wrong on purpose


@pytest.mark.parametrize(
    ("acquire", "reason"),
    [
        (_refuse, "refused"),
        (_hang, "no reply within 3 s"),
        (_fail, "OSError: the store is unavailable"),
        (_return_string, "casty_trio.errors.SettingsError: the result of acquire() must be True or False, not 'no'"),
    ],
)
def test_node_that_ends_without_the_lease_says_why_it_did_not_get_it(acquire: object, reason: str) -> None:
    """C6: a result that is not a bool does not count as the lease."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", downing=KeepLease(acquire)) as nodes:  # type: ignore[arg-type]
            await nodes.form("n1", "n2")
            sim.host("n2").crash()
            error = await nodes.wait_ended("n1")
            assert isinstance(error, NodeDownedError)
            assert str(error).endswith(f"but this side did not get the lease: {reason}")

    run(scenario)


def test_partition_downs_no_member_without_a_strategy() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=None) as nodes:
            await nodes.form(*NODES)
            nodes.split(MINORITY, MAJORITY)
            await trio.sleep(30)
            assert sorted(nodes.systems) == sorted(NODES)
            assert [member.node_id for member in nodes.systems["n1"].cluster_state.unreachable] == list(MAJORITY)
            nodes.heal(MINORITY, MAJORITY)
            await nodes.wait_formed(*NODES)

    run(scenario)


def test_actors_of_a_downed_node_stop() -> None:
    """C6: immediately, even if the block of the system is still busy."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            system = nodes.systems["n3"]

            ref = system.spawn(sink([]), "worker")
            nodes.systems["n1"].down("n3")
            await system.wait_stopped(ref)
            assert isinstance(await nodes.wait_ended("n3"), NodeDownedError)

    run(scenario)


@pytest.mark.parametrize("head_start", [0.0, 2.0, 3.0])
def test_node_is_suspended_before_the_others_remove_it(head_start: float) -> None:
    """C6: also if the others have not received its messages for some time before the partition, so that they decide earlier.

    The node still received replies from the other side until the partition, so it checks its membership before it decides.
    """
    was_suspended: list[bool] = []

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            nodes.start(*NODES[1:])
            await nodes.wait_formed(*NODES)
            await trio.sleep(5)
            removed_node = nodes.systems["n2"]

            def record(ctx: object, event: MemberRemoved) -> None:
                was_suspended.append(is_downed(removed_node) or member_of(removed_node).is_unconfirmed())

            for name in ("n1", *MAJORITY):
                system = nodes.systems[name]
                system.event_stream.subscribe(system.spawn(Behaviors.receive(record)), MemberRemoved)
            for name in ("n3", "n4"):
                sim.network.set_conditions(Conditions(stalled=True), one_way=("n2", name))
            await trio.sleep(head_start)
            nodes.split(["n2", "n5"], ["n1", "n3", "n4"])
            await nodes.wait_formed("n1", "n3", "n4")

    run(scenario)
    assert was_suspended
    assert all(was_suspended)


def test_peer_counts_as_member_before_subscribers_know_it() -> None:
    """W7: as soon as a node is a member, only the cluster decides when it is removed."""
    is_member: list[bool] = []

    def subscribe(system: ClusteredActorSystem) -> None:
        def record(ctx: object, state: ClusterState) -> None:
            others = [member for member in state.members if member.uid != runtime_of(system).uid]
            is_member.extend(node_of(system).peers.at(*member.address).member for member in others)

        system.event_stream.subscribe(system.spawn(Behaviors.receive(record)), ClusterState)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            nodes.start("n2", "n3", on_start=subscribe)
            await nodes.wait_formed("n1", "n2", "n3")

    run(scenario)
    assert len(is_member) > 2
    assert all(is_member)


@pytest.mark.parametrize("size", [2, 3])
def test_only_the_survivor_of_two_nodes_advises_a_third_node_or_a_store(size: int) -> None:
    async def scenario(sim: Simulation) -> None:
        *killed, survivor = NODES[:size]
        async with cluster(sim) as nodes:
            await nodes.form(*killed, survivor)
            for name in killed:
                sim.host(name).crash()
            error = await nodes.wait_ended(survivor)
            assert isinstance(error, NodeDownedError)
            assert ("run three nodes, or use a store" in str(error)) == (size == 2)

    run(scenario)
