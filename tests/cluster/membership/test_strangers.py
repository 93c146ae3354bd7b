"""Two deployments with the same name and secret stay apart when one gets an address of the other."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from casty_trio import Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio.errors import NodeDownedError
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.cluster.remote.nodes import sink
from tests.helpers.internals import access_statistics
from tests.helpers.long_cases import long_after

BLUE, GREEN = ("b1", "b2", "shared"), ("shared", "g1", "g2")


def discovery(names: list[str]) -> Callable[[], Awaitable[list[tuple[str, int]]]]:
    """A discovery that finds the names which are in the list at that time."""

    async def discover() -> list[tuple[str, int]]:
        return [(name, PORT) for name in names]

    return discover


async def count_dials(sim: Simulation, host: str, seconds: float) -> int:
    """Listen at the address of a previous node, and count the connections."""
    dials = 0

    async def refuse(stream: Any) -> None:
        nonlocal dials
        dials += 1
        await stream.aclose()

    async def listen(env: Any, name: str) -> None:
        async with await env.listen(name, PORT) as listener:
            with trio.move_on_after(seconds):
                await listener.serve(refuse)

    await sim.host(host).run(listen)
    return dials


@pytest.mark.parametrize("delay", long_after(2, [0.0, 2.0, 20.0]), ids=["up", "unreachable", "removed"])
@pytest.mark.parametrize("is_discovery", [False, True], ids=["fixed", "discovered"])
def test_c10_stranger_at_the_address_of_a_crashed_member_stays_in_its_own_cluster(delay: float, is_discovery: bool) -> None:
    """C10: also before the member is removed, and before the next look-up."""

    async def scenario(sim: Simulation) -> None:
        found = list(BLUE)
        async with (
            cluster(sim, "b1", "b2", **({"seed_nodes": discovery(found)} if is_discovery else {})) as blue,
            cluster(sim, *GREEN) as green,
        ):
            await blue.form(*BLUE)
            await trio.sleep(5)
            sim.host("shared").crash(reset=True)
            found.remove("shared")
            await blue.wait_ended("shared")
            await trio.sleep(delay)
            green.start("shared")
            await trio.sleep(10)  # it is in no cluster, and would join any
            green.start("g1", "g2")
            await trio.sleep(40)
            assert blue.agreed("b1", "b2")
            assert green.agreed(*GREEN)

    run(scenario)


@pytest.mark.parametrize("found_later", [["b1"], []], ids=["itself", "nothing"])
def test_c10_node_that_is_down_dials_no_previous_member(found_later: list[str]) -> None:
    """Not even for a watch of an actor there."""

    async def scenario(sim: Simulation) -> None:
        found = list(BLUE)
        async with cluster(sim, seed_nodes=discovery(found), on_downed="rejoin") as blue:
            await blue.form(*BLUE)
            system = blue.systems["b1"]
            watched = system.resolve(blue.systems["shared"].spawn(sink([]), "watched").address)

            def watch(ctx: Any) -> Any:
                ctx.watch(watched)
                return sink([])

            system.spawn(Behaviors.setup(watch), "watcher")
            await trio.sleep(1)
            sim.host("b2").crash()
            sim.host("shared").crash()
            found[:] = found_later
            await trio.sleep(40)
            assert system.members == ()
            assert await count_dials(sim, "shared", 30) == 0

    run(scenario)


def test_c10_ref_to_a_member_that_was_removed_before_this_node_joined_causes_no_dial() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "b1", "b2") as blue:
            await blue.form(*BLUE)
            address = blue.systems["shared"].spawn(sink([]), "old").address
            sim.host("shared").crash()
            await blue.wait_formed("b1", "b2")
            blue.start("b3")
            await blue.wait_formed("b1", "b2", "b3")
            blue.systems["b3"].resolve(address).tell("late")
            assert await count_dials(sim, "shared", 30) == 0

    run(scenario)


@pytest.mark.parametrize("is_discovery", [False, True], ids=["fixed", "discovered"])
def test_c10_client_does_not_use_a_stranger_at_the_address_of_a_previous_member(is_discovery: bool) -> None:
    """It waits until its own deployment runs again, which is a new cluster then."""

    async def scenario(sim: Simulation) -> None:
        found = list(BLUE)
        async with cluster(sim, "b1") as blue, cluster(sim, "shared") as green:
            await blue.form(*BLUE)
            contact_points = discovery(found) if is_discovery else [("b1", PORT)]
            async with ClusterClient(contact_points, NAME, env=sim.env("client")) as client:
                for name in BLUE:
                    sim.host(name).crash(reset=True)
                found[:] = ["b1"]
                await trio.sleep(0.01)
                await green.form("shared")
                await trio.sleep(20)
                assert access_statistics(green.systems["shared"]).accepted == 0
                await blue.form("b1")
                await trio.sleep(20)
                assert [member.node_id for member in client.topology.members] == ["b1"]

    run(scenario)


@pytest.mark.parametrize("end", ["cancelled", "down"])
def test_c10_client_continues_at_other_members_when_its_contact_is_in_no_cluster_any_more(end: str) -> None:
    """The last state that the contact sends has no id of a cluster."""

    async def scenario(sim: Simulation) -> None:
        async def contact(task_status: trio.TaskStatus[None]) -> None:
            seeds, env = [("b1", PORT)], sim.env("contact")
            system = ClusteredActorSystem(NAME, "contact", PORT, "contact", seed_nodes=seeds, env=env, insecure=True)
            with suppress(NodeDownedError), scope:
                async with system:
                    await system.wait_for(3)
                    task_status.started()
                    await trio.sleep_forever()

        scope = trio.CancelScope()
        async with cluster(sim, "b1") as nodes, trio.open_nursery() as nursery:
            await nodes.form("b1", "b2")
            await nursery.start(contact)
            async with ClusterClient([("contact", PORT)], NAME, env=sim.env("client")) as client:
                if end == "cancelled":
                    scope.cancel()
                else:
                    nodes.systems["b1"].down("contact")
                await trio.sleep(30)
                assert sorted(member.node_id for member in client.topology.members) == ["b1", "b2"]

    run(scenario)
