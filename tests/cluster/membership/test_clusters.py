"""Clusters on simulated hosts: formation, crashes, partitions, pauses, and nodes that leave."""

import math
from functools import partial
from unittest.mock import patch

import pytest
import trio
import trio.testing

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio._cluster.membership.failure_detector import FailureDetector
from casty_trio.errors import NodeDownedError, SystemClosedError, WaitTimeoutError
from casty_trio.events import ClusterState, MemberStatus
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import PORT, cluster, run
from tests.helpers.internals import member_of, membership_statistics, runtime_of
from tests.sim.shop import Late, Msg, Put, cart, request


def test_c2_five_nodes_form_one_cluster() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            nodes.start("n4", "n2", "n5", "n1", "n3")
            assert await nodes.wait_formed("n1", "n2", "n3", "n4", "n5") < 1.0
            assert nodes.leaders("n1", "n2", "n3", "n4", "n5") == {"n1"}

    run(scenario)


@pytest.mark.long
def test_c1_idle_cluster_keeps_its_version() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            await trio.sleep(10)
            before = {name: membership_statistics(system).versions for name, system in nodes.systems.items()}
            await trio.sleep(600)
            assert {name: membership_statistics(s).versions for name, s in nodes.systems.items()} == before

    run(scenario)


def test_crashed_node_is_removed_and_returns_as_a_new_member() -> None:
    """C4: the crash is detected within 6 s, the decision follows 3 s later, and the removal margin is 3 s."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            await trio.sleep(20)
            old_uid = runtime_of(nodes.systems["n3"]).uid
            sim.host("n3").crash()
            assert await nodes.wait_formed("n1", "n2") < 13.5
            nodes.start("n3")
            assert await nodes.wait_formed("n1", "n2", "n3") < 5.0
            assert runtime_of(nodes.systems["n3"]).uid != old_uid

    run(scenario)


def test_another_member_leads_after_the_leader_crashes() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n1").crash()
            await nodes.wait_formed("n2", "n3")
            assert nodes.leaders("n2", "n3") == {"n2"}

    run(scenario)


def test_c6_minority_of_a_partition_ends_before_the_majority_removes_it() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3", "n4", "n5")
            await trio.sleep(10)
            nodes.split(["n1", "n2"], ["n3", "n4", "n5"])
            start = trio.current_time()
            for name in ("n1", "n2"):
                assert isinstance(await nodes.wait_ended(name), NodeDownedError)
            ended = trio.current_time() - start
            await nodes.wait_formed("n3", "n4", "n5")
            assert ended < 12
            assert trio.current_time() - start > ended, "the minority ends before the others take over"

    run(scenario)


def test_c6_minority_rejoins_as_new_members_after_a_partition() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", on_downed="rejoin") as nodes:
            await nodes.form("n1", "n2", "n3", "n4", "n5")
            uids = {name: runtime_of(system).uid for name, system in nodes.systems.items()}
            nodes.split(["n1", "n2"], ["n3", "n4", "n5"])
            await nodes.wait_formed("n3", "n4", "n5")
            await trio.sleep(20)
            assert nodes.systems["n1"].members == (), "a minority forms no cluster"
            nodes.heal(["n1", "n2"], ["n3", "n4", "n5"])
            await nodes.wait_formed("n1", "n2", "n3", "n4", "n5")
            assert runtime_of(nodes.systems["n1"]).uid != uids["n1"]
            assert runtime_of(nodes.systems["n3"]).uid == uids["n3"]

    run(scenario)


def test_nodes_that_rejoin_form_a_cluster_without_members_removed_before() -> None:
    async def scenario(sim: Simulation) -> None:
        core = ("n1", "n2", "n3")
        async with cluster(sim, *core, on_downed="rejoin") as nodes:
            await nodes.form(*core, "n4", "n5", "n6", "n7")
            for name in ("n4", "n5", "n6", "n7"):
                sim.host(name).crash()
                await trio.sleep(20)
            await nodes.wait_formed(*core)
            nodes.split(["n1"], ["n2", "n3"])
            nodes.split(["n2"], ["n3"])
            await trio.sleep(20)
            assert [system.members for system in nodes.systems.values()] == [()] * 3
            nodes.heal(["n1"], ["n2", "n3"])
            nodes.heal(["n2"], ["n3"])
            await nodes.wait_formed(*core)

    run(scenario)


def test_node_removed_before_it_knows_its_admission_joins_again() -> None:
    async def scenario(sim: Simulation) -> None:
        core = ("n1", "n2", "n3")
        async with cluster(sim, *core, on_downed="rejoin") as nodes:
            await nodes.form(*core)
            for name in core:
                sim.network.set_conditions(Conditions(delay=(0.2, 0.2)), between=(name, "n4"))
            nodes.start("n4")
            joining = member_of(await nodes.wait_started("n4")).gossip
            while joining._bootstrap._joining_until < 0:  # noqa: ASYNC110 - there is no event for this
                await trio.sleep(0.01)
            for name in core:  # its request arrives, but no reply
                sim.network.set_conditions(Conditions(stalled=True), one_way=(name, "n4"))
            await trio.sleep(30)
            assert nodes.agreed(*core)
            nodes.heal(core, ["n4"])
            await nodes.wait_formed(*core, "n4")

    run(scenario)


@patch("casty_trio._cluster.membership.service.FailureDetector", partial(FailureDetector, monitored=1))
def test_member_that_is_connected_again_has_not_ended() -> None:
    """C6: also if it exchanges no heartbeats with this node. Otherwise, others could take over its entities too early."""

    async def scenario(sim: Simulation) -> None:
        names = ("n1", "n2", "n3", "n4", "n5")
        async with cluster(sim) as nodes:
            await nodes.form(*names)
            one = member_of(nodes.systems["n1"])
            for uid in one.by_uid.keys() - {one.runtime.uid}:
                one.connection_refused(uid)
            one.node.peers.disconnect("test")
            await trio.sleep(5)
            assert not one._detector.refusing

    run(scenario)


@pytest.mark.parametrize("pause", [0.5, 2.0, 5.0])
def test_c5_paused_node_causes_no_removal(pause: float) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            await trio.sleep(20)
            uids = [runtime_of(system).uid for system in nodes.systems.values()]
            sim.host("n2").pause()
            await trio.sleep(pause)
            sim.host("n2").resume()
            await trio.sleep(30)
            assert nodes.agreed("n1", "n2", "n3")
            assert [runtime_of(system).uid for system in nodes.systems.values()] == uids

    run(scenario)


def test_c8_node_leaves_the_cluster_when_its_block_ends() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            start = trio.current_time()
            sim.host("n2").terminate()
            assert await nodes.wait_ended("n2") is None
            assert trio.current_time() - start < 2.0
            await nodes.wait_formed("n1", "n3")
            assert trio.current_time() - start < 5.0

    run(scenario)


def test_c8_leaving_node_replies_to_the_asks_that_its_actors_handle() -> None:
    replies = list[int]()

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, messages=[Msg]) as nodes:
            await nodes.form("n1", "n2")
            one, other = nodes.systems["n1"], nodes.systems["n2"]
            ref: ActorRef[Msg] = one.resolve(other.spawn(cart("x")).address)

            async def ask() -> None:
                replies.append(await one.ask(ref, request(Late, 1, 4.0), timeout=30.0))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(0.5)
                sim.host("n2").terminate()
            assert replies == [1]

    run(scenario)


def test_c8_last_messages_of_the_actors_on_a_leaving_node_arrive() -> None:
    received = list[Msg]()

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, messages=[Msg]) as nodes:
            await nodes.form("n1", "n2")
            sink: ActorRef[Msg] = nodes.systems["n1"].spawn(Behaviors.receive(lambda ctx, message: received.append(message)))
            ref: ActorRef[Msg] = nodes.systems["n2"].resolve(sink.address)
            nodes.systems["n2"].spawn(Behaviors.with_lifecycle(cart("x"), post_stop=lambda ctx: ref.tell(Put(1))))
            sim.host("n2").terminate()
            await nodes.wait_ended("n2")
            await trio.sleep(1)
            assert received == [Put(1)]

    run(scenario)


def test_c8_cancelled_node_leaves_the_cluster() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            async with trio.open_nursery() as nursery:
                nodes._nursery, outer = nursery, nodes._nursery
                nodes.start("n3")
                await nodes.wait_formed("n1", "n2", "n3")
                nursery.cancel_scope.cancel()
            nodes._nursery = outer
            assert await nodes.wait_formed("n1", "n2") < 5.0

    run(scenario)


def test_nodes_start_only_with_the_required_quorum() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", required_quorum=3) as nodes:
            nodes.start("n1", "n2")
            await trio.sleep(30)
            assert nodes.systems == {}
            nodes.start("n3")
            await nodes.wait_formed("n1", "n2", "n3")

    run(scenario)


def test_node_ends_if_the_required_quorum_is_not_reached() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, required_quorum=2) as nodes:
            nodes.start("n1")
            assert isinstance(await nodes.wait_ended("n1"), WaitTimeoutError)
            nodes.start("n1", required_quorum=1)
            await nodes.wait_formed("n1")

    run(scenario)


def test_manually_downed_node_ends() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.systems["n1"].down("n3")
            assert isinstance(await nodes.wait_ended("n3"), NodeDownedError)
            await nodes.wait_formed("n1", "n2")

    run(scenario)


def test_node_can_leave_while_its_system_keeps_running() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            await nodes.systems["n2"].leave()
            await nodes.wait_formed("n1", "n3")
            assert runtime_of(nodes.systems["n2"]).running
            assert MemberStatus.UP not in {m.status for m in nodes.systems["n2"].members if m.node_id == "n2"}

    run(scenario)


def test_leaving_node_that_is_declared_down_does_not_stay_in_the_cluster() -> None:
    """Also with ``on_downed="rejoin"``, and while its entities are still busy."""

    def worker(entity_id: str) -> Behavior[float]:
        async def receive(ctx: ActorContext[float], seconds: float) -> None:
            await trio.sleep(seconds)

        return Behaviors.receive(receive)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", on_downed="rejoin") as nodes:
            await nodes.form(
                "n1", "n2", "n3", on_start=lambda system: system.spawn(Behaviors.sharded(worker, num_shards=12), "work")
            )
            node = nodes.systems["n2"]
            await node.wait_for(3)
            for number in range(30):
                node.entity_ref("work", str(number)).tell(4.0)
            await trio.sleep(0.5)
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(node.leave)
                    await trio.sleep(1)
                    node.down("n2")
            await nodes.wait_formed("n1", "n3")

    run(scenario)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_down_by_name_includes_every_start_of_a_node(seed: int) -> None:
    """For a moment, a restarted node has two members, and the first of them is already down."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n2").crash(reset=True)
            await sim.host("n2").wait_ended()
            nodes.start("n2")
            n1 = nodes.systems["n1"]
            uids: set[int] = set()
            async with n1.events(ClusterState) as states:
                while len(uids) < 2:
                    await anext(states)
                    uids = {member.uid for member in n1.members if member.node_id == "n2"}
            n1.down("n2")
            assert {m.status for m in n1.members if m.uid in uids} <= {MemberStatus.DOWN}

    run(scenario, seed)


def test_wait_for_members_fails_after_the_node_has_left() -> None:
    """Calls that are already waiting fail immediately as well, even without a time-out."""

    async def scenario(sim: Simulation) -> None:
        system = ClusteredActorSystem("shop", "n1", PORT, "n1", insecure=True, env=sim.env("n1"))
        with pytest.raises(SystemClosedError, match="outside its block"):
            await system.wait_for(1)
        with pytest.raises(SystemClosedError, match="outside its block"):
            await system.leave()
        async with system, trio.open_nursery() as nursery:
            nursery.start_soon(_assert_wait_fails, system)
            await trio.testing.wait_all_tasks_blocked()
            await system.leave()
            await _assert_wait_fails(system)
            await system.leave()
        with pytest.raises(SystemClosedError, match="outside its block"):
            await system.wait_for(1)
        await system.leave()
        assert trio.current_time() < 1.0

    run(scenario)


async def _assert_wait_fails(system: ClusteredActorSystem) -> None:
    with pytest.raises(SystemClosedError, match="has left the cluster"):
        await system.wait_for(2, timeout=math.inf)


def test_wait_for_members_fails_after_the_node_was_downed() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            system = nodes.systems["n3"]
            nodes.systems["n1"].down("n3")
            with pytest.raises(NodeDownedError, match="n3 is down"):
                await system.wait_for(4)
            assert isinstance(await nodes.wait_ended("n3"), NodeDownedError)

    run(scenario)


def test_member_list_too_large_to_send_does_not_end_the_sender(caplog: pytest.LogCaptureFixture) -> None:
    """The cluster cannot grow any more, and logs the reason. Its current members continue."""

    async def scenario(sim: Simulation) -> None:
        link = LinkSettings(max_frame=1_024, max_message=1_024, queue=8_192)
        async with cluster(sim, settings=link) as nodes:
            nodes.start("n1", roles=["r" * 60 + str(number) for number in range(10)])
            await nodes.wait_formed("n1")
            nodes.start("n2", roles=["s" * 60 + str(number) for number in range(10)])
            assert isinstance(await nodes.wait_ended("n2"), NodeDownedError)  # it never received the list of members
            await nodes.wait_formed("n1")

    run(scenario)
    assert "the list of members cannot be sent to the others: a message of" in caplog.text
