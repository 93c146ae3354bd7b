"""Barriers on simulated hosts: rounds, time-outs, cancellation and crashes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Any

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio._cluster.membership.member_connections import MemberConnections
from casty_trio._node.runtime.polling import POLL_INTERVAL
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.errors import NodeDownedError, SettingsError, SystemClosedError, UsageError, WaitTimeoutError
from casty_trio.testing import Conditions, Simulation, TestProbe
from tests.cluster.membership.simulated_clusters import PORT, Cluster, cluster, run
from tests.cluster.sharding.recorded_singleton import Log, Note
from tests.helpers.internals import member_of

THREE = ("n1", "n2", "n3")


class Parties:
    """Calls of `barrier`, each in its own task, and their outcomes in order."""

    def __init__(self, nodes: Cluster, nursery: trio.Nursery) -> None:
        self.ended: list[tuple[str, str]] = []
        self._nodes = nodes
        self.nursery = nursery

    def arrive(self, node: str, barrier: str = "b", n: int = 3, timeout: float = 60.0) -> trio.CancelScope:
        """Call a barrier on a node in a new task, and return the cancel scope of the call."""
        scope = trio.CancelScope()
        self.nursery.start_soon(self._wait, node, scope, barrier, n, timeout)
        return scope

    async def _wait(self, node: str, scope: trio.CancelScope, barrier: str, n: int, timeout: float) -> None:
        with scope:
            try:
                await self._nodes.systems[node].barrier(barrier, n, timeout=timeout)
            except (WaitTimeoutError, SettingsError, NodeDownedError, SystemClosedError) as error:
                self.ended.append((node, type(error).__name__))
            else:
                self.ended.append((node, "released"))

    def nodes_with(self, outcome: str = "released") -> list[str]:
        """Return the nodes of the calls with this outcome."""
        return sorted(node for node, ended in self.ended if ended == outcome)


async def form(nodes: Cluster, *names: str) -> None:
    """Start nodes one after the other, so that the first one coordinates barriers."""
    for number, name in enumerate(names, 1):
        nodes.start(name)
        await nodes.wait_formed(*names[:number])


@asynccontextmanager
async def formed(sim: Simulation, *names: str) -> AsyncIterator[tuple[Cluster, Parties]]:
    """Form a cluster of these nodes."""
    async with cluster(sim) as nodes, trio.open_nursery() as nursery:
        await form(nodes, *names)
        yield nodes, Parties(nodes, nursery)


def test_parties_wait_until_all_have_arrived() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            for name in THREE:
                assert parties.ended == []
                parties.arrive(name)
                await trio.sleep(2.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_name_of_a_barrier_may_be_of_a_subclass_of_str() -> None:
    class Text(str):
        __slots__ = ()

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            for name in THREE:
                parties.arrive(name, Text("b"))
            await trio.sleep(2.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_name_of_a_barrier_may_have_255_characters() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            for name in THREE:
                parties.arrive(name, "b" * 255)
            await trio.sleep(2.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_topics_do_not_include_barriers() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1", "n2") as (nodes, parties):
            parties.arrive("n1", n=2)
            await trio.sleep(1.0)
            assert [system.pubsub.topics() for system in nodes.systems.values()] == [(), ()]
            parties.arrive("n2", n=2)

    run(scenario)


def test_release_takes_only_a_few_messages() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            for name in THREE:
                parties.arrive(name)
            start = trio.current_time()
            while len(parties.ended) < 3:  # noqa: ASYNC110 - virtual time
                await trio.sleep(0.001)
            assert trio.current_time() - start < 0.2

    run(scenario)


def test_no_party_is_a_round_ahead_of_the_others() -> None:
    """Several parties of one node are counted individually."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await form(nodes, *THREE)
            arrived = released = 0

            async def arrive_repeatedly(node: str) -> None:
                nonlocal arrived, released
                for number in range(1, 21):
                    arrived += 1
                    await nodes.systems[node].barrier("round", 5)
                    released += 1
                    assert arrived >= 5 * number
                    await trio.sleep(sim.rng(node).random())

            async with trio.open_nursery() as nursery:
                for node in ("n1", "n1", "n2", "n3", "n3"):
                    nursery.start_soon(arrive_repeatedly, node)
            assert arrived == released == 100

    run(scenario)


def test_extra_parties_wait_for_the_next_round() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1", "n2") as (_, parties):
            for _ in range(7):
                parties.arrive("n2", n=3)
            await trio.sleep(2.0)
            assert len(parties.ended) == 6
            parties.arrive("n1", n=3)
            parties.arrive("n1", n=3)
            await trio.sleep(2.0)
            assert len(parties.ended) == 9

    run(scenario)


def test_barrier_for_one_party_returns_immediately() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await form(nodes, "n1")
            await nodes.systems["n1"].barrier("alone", 1)
            with trio.CancelScope() as scope:
                scope.cancel()
                await nodes.systems["n1"].barrier("alone", 1)
            assert scope.cancelled_caught
            await nodes.systems["n1"].barrier("alone", 1)

    run(scenario)


def test_timeout_withdraws_only_its_own_party() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n2", timeout=3.0)
            parties.arrive("n3")
            start = trio.current_time()
            with pytest.raises(WaitTimeoutError, match="3 parties have not come to 'c' in 2 s"):
                await nodes.systems["n1"].barrier("c", 3, timeout=2.0)
            assert trio.current_time() == start + 2.0
            await trio.sleep(2.0)
            assert parties.ended == [("n2", "WaitTimeoutError")]
            parties.arrive("n1")
            await trio.sleep(2.0)
            assert parties.nodes_with() == []
            parties.arrive("n2")
            await trio.sleep(2.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_cancelled_party_is_not_counted() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            scope = parties.arrive("n2")
            parties.arrive("n3")
            await trio.sleep(1.0)
            scope.cancel()
            await trio.sleep(1.0)
            parties.arrive("n1")
            await trio.sleep(2.0)
            assert parties.ended == []
            parties.arrive("n2")
            await trio.sleep(2.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_call_in_a_cancelled_scope_releases_no_other_party() -> None:
    """L15."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1") as (_, parties):
            parties.arrive("n1", n=2)
            await trio.sleep(1.0)
            parties.arrive("n1", n=2).cancel()
            await trio.sleep(1.0)
            assert parties.ended == []
            parties.arrive("n1", n=2)

    run(scenario)


def test_later_party_with_another_count_is_refused() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n2", n=3)
            await trio.sleep(1.0)
            with pytest.raises(SettingsError, match="others wait at 'b' for 3 parties, not for 4"):
                await nodes.systems["n3"].barrier("b", 4)
            with pytest.raises(SettingsError, match="for 3 parties, not for 2"):
                await nodes.systems["n2"].barrier("b", 2)
            parties.arrive("n1", n=3)
            parties.arrive("n3", n=3)
            await trio.sleep(1.0)
            assert parties.nodes_with() == [*THREE]
            parties.arrive("n1", n=2)
            parties.arrive("n3", n=2)
            await trio.sleep(1.0)
            assert len(parties.nodes_with()) == 5

    run(scenario)


def test_parties_of_a_crashed_node_are_withdrawn() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n1")
            parties.nursery.start_soon(_arrive_and_crash, sim, nodes, "n3")
            await nodes.wait_formed("n1", "n2")
            parties.arrive("n2")
            await trio.sleep(5.0)
            assert parties.nodes_with() == []
            parties.arrive("n2")
            await trio.sleep(1.0)
            assert parties.nodes_with() == ["n1", "n2", "n2"]

    run(scenario)


async def _arrive_and_crash(sim: Simulation, nodes: Cluster, name: str) -> None:
    with trio.move_on_after(1.0):
        await nodes.systems[name].barrier("b", 3)
    sim.host(name).crash()


@pytest.mark.parametrize("method", ["crash", "terminate"])
def test_parties_are_released_after_the_coordinating_node_ends(method: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n2")
            await trio.sleep(1.0)
            getattr(sim.host("n1"), method)()
            parties.arrive("n3")
            await nodes.wait_formed("n2", "n3")
            parties.arrive("n3")
            await trio.sleep(3.0)
            assert parties.nodes_with() == ["n2", "n3", "n3"]

    run(scenario)


def test_coordinating_node_may_leave_as_soon_as_it_is_released() -> None:
    """All parties are released at the last barrier of a program, regardless of the node that counted them."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await form(nodes, *THREE)
            released: list[str] = []

            async def program(node: str) -> None:
                await nodes.systems[node].barrier("done", 3)
                released.append(node)
                sim.host(node).terminate()

            async with trio.open_nursery() as nursery:
                for node in THREE:
                    nursery.start_soon(program, node)
            for node in THREE:
                assert await nodes.wait_ended(node) is None
            assert sorted(released) == [*THREE]

    for seed in range(7):
        run(scenario, seed)


def test_parties_of_a_downed_or_leaving_node_end_with_an_error() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_downed="rejoin") as nodes, trio.open_nursery() as nursery:
            await form(nodes, *THREE)
            parties = Parties(nodes, nursery)
            parties.arrive("n3")
            parties.arrive("n2")
            await trio.sleep(1.0)
            nodes.systems["n1"].down("n3")
            await trio.sleep(1.0)
            assert parties.ended == [("n3", "NodeDownedError")]
            await nodes.wait_formed(*THREE)
            parties.arrive("n3")
            await nodes.systems["n2"].leave()
            assert parties.ended[1:] == [("n2", "SystemClosedError")]
            with pytest.raises(SystemClosedError, match="n2 has left the cluster"):
                await nodes.systems["n2"].barrier("b", 1)
            parties.arrive("n1")
            parties.arrive("n1")
            await trio.sleep(3.0)
            assert parties.nodes_with() == ["n1", "n1", "n3"]

    run(scenario)


@pytest.mark.parametrize("seed", range(4))
def test_party_of_a_downed_node_can_arrive_again_immediately(seed: int) -> None:
    async def arrive(system: ClusteredActorSystem) -> None:
        with pytest.raises(NodeDownedError):
            await system.barrier("b", 2)
        await system.barrier("b", 2)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_downed="rejoin") as nodes, trio.open_nursery() as nursery:
            await form(nodes, "n1", "n2")
            nursery.start_soon(arrive, nodes.systems["n2"])
            await trio.sleep(1)
            nodes.systems["n1"].down("n2")
            await trio.sleep(1)
            await nodes.systems["n1"].barrier("b", 2)

    run(scenario, seed)


@pytest.mark.parametrize("seed", range(4))
def test_barrier_refuses_parties_while_their_node_joins_again(seed: int) -> None:
    """The node still waits for the end of a singleton."""

    async def arrive(system: ClusteredActorSystem) -> None:
        while True:
            with suppress(NodeDownedError):
                await system.barrier("b", 2)
                return
            await trio.sleep(POLL_INTERVAL)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n2", on_downed="rejoin") as nodes, trio.open_nursery() as nursery:
            await form(nodes, "n2", "n1")
            busy = Behaviors.singleton(Log().behavior("n2"))
            nodes.systems["n2"].spawn(busy, "busy").tell(Note("n2", 1, work=1000.0))
            await trio.sleep(1)
            nursery.start_soon(arrive, nodes.systems["n2"])
            await trio.sleep(1)
            nodes.systems["n1"].down("n2")
            await nodes.wait_formed("n1", "n2")
            await nodes.systems["n1"].barrier("b", 2)

    run(scenario, seed)


@asynccontextmanager
async def moving(sim: Simulation) -> AsyncIterator[tuple[Cluster, Parties]]:
    """Let n1 and n2 move to a larger cluster, each with a party of three. n1 still waits for the end of a singleton."""
    async with formed(sim, "n1", "n2") as (nodes, parties):
        larger = ("n3", "n4", "n5", "n6")
        nodes.start(*larger, seed_nodes=[("n3", PORT)])
        await nodes.wait_formed(*larger)
        system = nodes.systems["n1"]
        system.spawn(Behaviors.singleton(Log().behavior("n1")), "busy").tell(Note("n1", 1, work=1000.0))
        parties.arrive("n1")
        parties.arrive("n2")
        nodes.start("n7", seed_nodes=[("n1", PORT), ("n3", PORT)])
        with trio.fail_after(30.0):
            while not member_of(system).gossip.ended:  # noqa: ASYNC110 - virtual time
                await trio.sleep(0.01)
        yield nodes, parties


def test_parties_keep_waiting_while_their_nodes_move_to_another_cluster() -> None:
    """One more arrives in the meantime, but n1 no longer coordinates the barriers of its previous cluster."""

    async def scenario(sim: Simulation) -> None:
        async with moving(sim) as (nodes, parties):
            parties.arrive("n1")
            await nodes.wait_formed(*(f"n{number}" for number in range(1, 8)))
            await trio.sleep(1.0)
            assert parties.nodes_with() == ["n1", "n1", "n2"]

    run(scenario)


def test_parties_end_with_an_error_if_their_system_closes_while_it_moves_to_another_cluster() -> None:
    async def scenario(sim: Simulation) -> None:
        async with moving(sim) as (nodes, parties):
            sim.host("n1").crash()
            await nodes.wait_ended("n1")
            await trio.sleep(1.0)
            assert parties.ended == [("n1", "SystemClosedError")]
            parties.nursery.cancel_scope.cancel()

    run(scenario, seed=10)  # the system closes before the node could join again


def test_parties_of_unreachable_nodes_do_not_count() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n3")
            await trio.sleep(1.0)
            nodes.split(["n1", "n2"], ["n3"])
            while not nodes.systems["n1"].cluster_state.unreachable:  # noqa: ASYNC110 - virtual time
                await trio.sleep(0.1)
            parties.arrive("n1")
            parties.arrive("n2")
            await trio.sleep(0.5)
            assert parties.ended == []
            nodes.heal(["n1", "n2"], ["n3"])
            await trio.sleep(5.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_log_says_why_no_party_can_continue(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("casty_trio._cluster.pubsub.topics.MAX_PAGES", 1)

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1", "n2") as (nodes, parties):
            pubsub, ref = nodes.systems["n1"].pubsub, TestProbe[str](nodes.systems["n1"]).ref
            for length in (255, 1):  # until not even a short text has room
                with suppress(UsageError):
                    for number in count():
                        pubsub.subscribe(f"{number:{length}}", ref)
            parties.arrive("n2", n=1, timeout=1.0)
            await trio.sleep(2.0)
            assert parties.ended == [("n2", "WaitTimeoutError")]

    run(scenario)
    reason = "b/1 cannot be registered under '$barriers': a node has at most 20000"
    assert f"n1: no party can continue after its barrier: {reason}" in caplog.text


# --- The coordinator ends just after a round is complete ----------------------------------------------------------------


def test_leaving_coordinator_waits_until_all_parties_have_got_their_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages about topics are lost while a connection is full."""
    write, full = MemberConnections.write, False

    def write_if_not_full(self: MemberConnections, uid: int, kind: int, *arguments: Any, **keywords: Any) -> None:
        if not (full and kind == FrameKind.TOPICS and self._runtime.node_id == "n1"):
            write(self, uid, kind, *arguments, **keywords)

    monkeypatch.setattr(MemberConnections, "write", write_if_not_full)

    async def scenario(sim: Simulation) -> None:
        nonlocal full
        async with formed(sim, "n1", "n2") as (nodes, parties):
            full = True
            parties.arrive("n2", n=2)
            await nodes.systems["n1"].barrier("b", 2)
            sim.host("n1").terminate()
            await trio.sleep(1.0)
            full = False
            await nodes.wait_ended("n1")
            assert parties.nodes_with() == ["n2"]

    run(scenario)


def test_parties_are_released_although_the_coordinator_is_suspended_right_after_the_barrier() -> None:
    """Its program may also block the event loop there."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1", "n2") as (nodes, parties):
            parties.arrive("n2", n=2)
            await nodes.systems["n1"].barrier("b", 2)
            sim.host("n1").pause()
            await trio.sleep(1.0)
            assert parties.nodes_with() == ["n2"]
            sim.host("n1").resume()

    run(scenario)


def test_suspended_coordinator_completes_a_round_when_it_continues() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            parties.arrive("n1")
            parties.arrive("n2")
            await trio.sleep(1.0)
            sim.host("n1").pause()
            parties.arrive("n3")
            await trio.sleep(2.0)
            sim.host("n1").resume()
            await trio.sleep(1.0)
            assert parties.nodes_with() == [*THREE]

    run(scenario)


def test_coordinator_that_was_removed_while_it_was_suspended_completes_no_round() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n1")
            parties.arrive("n2")
            await trio.sleep(1.0)
            sim.host("n1").pause()
            parties.arrive("n3")
            await nodes.wait_formed("n2", "n3")
            sim.host("n1").resume()
            await nodes.wait_ended("n1")
            assert parties.ended == [("n1", "NodeDownedError")]
            parties.arrive("n2")

    run(scenario)


async def _release_one_of_two(nodes: Cluster, parties: Parties) -> None:
    """Let n1 release parties of n2 and n3, but only n2 gets this message."""
    parties.arrive("n3", n=2)
    await trio.sleep(0.5)
    nodes.split(["n1"], ["n3"])
    await nodes.systems["n2"].barrier("b", 2)
    assert parties.ended == []


def test_parties_get_their_release_through_other_nodes_if_the_coordinator_crashes() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            await _release_one_of_two(nodes, parties)
            sim.host("n1").crash()
            await trio.sleep(3.0)
            assert parties.nodes_with() == ["n3"]

    run(scenario)


def test_next_coordinator_repeats_the_releases_of_the_last_one() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            await _release_one_of_two(nodes, parties)
            nodes.systems["n2"].down("n1")
            await trio.sleep(0.5)
            assert parties.nodes_with() == ["n3"]
            await nodes.wait_ended("n1")

    run(scenario)


def test_next_coordinator_does_not_count_released_parties() -> None:
    """It has got the release, but not yet the message that the party has continued."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            parties.arrive("n3", n=2)
            await trio.sleep(0.5)
            nodes.split(["n2"], ["n3"])
            await nodes.systems["n1"].barrier("b", 2)
            await trio.sleep(0.1)
            assert parties.nodes_with() == ["n3"]
            nodes.systems["n2"].down("n1")
            with pytest.raises(WaitTimeoutError):
                await nodes.systems["n2"].barrier("b", 2, timeout=0.5)
            await nodes.wait_ended("n1")

    run(scenario)


def test_next_coordinator_does_not_count_released_parties_that_it_sees_later() -> None:
    """It has got the release before the message that the party has arrived."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (nodes, parties):
            sim.network.set_conditions(Conditions(delay=(1.0, 1.0)), one_way=("n3", "n2"))
            parties.arrive("n3", n=2)
            await nodes.systems["n1"].barrier("b", 2)
            await trio.sleep(0.2)
            assert parties.nodes_with() == ["n3"]
            nodes.systems["n2"].down("n1")
            with pytest.raises(WaitTimeoutError):
                await nodes.systems["n2"].barrier("b", 2, timeout=2.0)
            await nodes.wait_ended("n1")

    run(scenario)


def test_parties_of_a_closed_system_end_with_an_error() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, "n1") as (nodes, parties):
            parties.arrive("n1")
            await trio.sleep(1.0)
            sim.host("n1").terminate()
            await nodes.wait_ended("n1")
            await trio.sleep(1.0)
            assert parties.ended == [("n1", "SystemClosedError")]

    run(scenario)


@pytest.mark.long
def test_lost_messages_are_repeated() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, *THREE) as (_, parties):
            for name in THREE:
                parties.arrive(name)
            for _ in range(4):
                await trio.sleep(0.001)
                for a, b in (("n1", "n2"), ("n1", "n3")):
                    sim.network.cut(a, b)
            await trio.sleep(10.0)
            assert parties.nodes_with() == [*THREE]

    for seed in range(7):
        run(scenario, seed)


def test_invalid_arguments_and_closed_systems_are_refused() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await form(nodes, "n1")
            system = nodes.systems["n1"]
            wrong: Any = "2"
            for n in (0, wrong, True):
                with pytest.raises(SettingsError):
                    await system.barrier("b", n)
            with pytest.raises(SettingsError):
                await system.barrier("b", 1, timeout=-1)
            for name in ("", "a/b"):
                with pytest.raises(SettingsError):
                    await system.barrier(name, 1)

    run(scenario)
    system = ClusteredActorSystem("shop", "127.0.0.1", 0, "n1")

    async def outside() -> None:
        with pytest.raises(SystemClosedError):
            await system.barrier("b", 1)

    trio.run(outside)
