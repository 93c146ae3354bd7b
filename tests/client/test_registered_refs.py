"""A client can call the ref of an actor that is registered for clients, and no other ref of a plain actor (K7)."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from casty_trio import Actor, ActorRef, Behaviors, Call, ClusterClient, ClusteredActorSystem
from casty_trio.errors import UnknownActorError
from casty_trio.testing import SimulatedCluster, Simulation, simulate


class Match(Actor):
    async def score(self) -> int:
        return 7


type MatchRef = ActorRef[Call[Match]]


class Lobby(Actor):
    def __init__(self, refs: list[MatchRef]) -> None:
        self._refs = refs

    async def newest(self) -> MatchRef:
        return self._refs[-1]


def scores(prepare: Callable[[ClusteredActorSystem], Awaitable[MatchRef]]) -> list[int | None]:
    """Call the ref that ``prepare`` returns on each of two nodes; one of them is the contact. None stands for a refusal."""
    refs: list[MatchRef] = []

    async def score(client: ClusterClient) -> int | None:
        ref = await client.proxy(Lobby, "main").newest()
        try:
            return await client.proxy(Match, ref).score()
        except UnknownActorError:
            return None

    def start(node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(Behaviors.of(Lobby, refs)))

    async def scenario(sim: Simulation) -> list[int | None]:
        results: list[int | None] = []
        async with SimulatedCluster(sim, start, nodes=2) as cluster, cluster.client() as client:
            for node in cluster.nodes.values():
                refs.append(await prepare(node))
                await trio.sleep(1)
                results.append(await score(client))
        return results

    return simulate(scenario, seed=1).value


async def registered(node: ClusteredActorSystem) -> MatchRef:
    ref = node.spawn(Behaviors.of(Match), "match")
    node.client_receptionist().register_service(ref)
    return ref


async def registered_singleton(node: ClusteredActorSystem) -> MatchRef:
    ref = node.spawn(Behaviors.singleton(Match))
    node.client_receptionist().register_service(ref)
    return ref


async def never_registered(node: ClusteredActorSystem) -> MatchRef:
    return node.spawn(Behaviors.of(Match), "match")


async def unregistered(node: ClusteredActorSystem) -> MatchRef:
    ref = await registered(node)
    node.client_receptionist().unregister_service(ref)
    return ref


async def successor(node: ClusteredActorSystem) -> MatchRef:
    await node.stop(await registered(node))
    return await never_registered(node)


async def namesake_on_another_node(node: ClusteredActorSystem) -> MatchRef:
    is_first = node.self_node == node.members[0]
    return await (registered if is_first else never_registered)(node)


async def under_another_receptionist(node: ClusteredActorSystem) -> MatchRef:
    ref = await never_registered(node)
    node.client_receptionist("staff").register_service(ref)
    return ref


async def subscriber(node: ClusteredActorSystem) -> MatchRef:
    ref = await never_registered(node)
    node.client_receptionist().register_subscriber(ref.path, ref)
    return ref


@pytest.mark.parametrize("prepare", [registered, registered_singleton])
def test_client_calls_the_ref_of_a_registered_actor(prepare: Callable[[ClusteredActorSystem], Awaitable[MatchRef]]) -> None:
    assert scores(prepare) == [7, 7]


@pytest.mark.parametrize("prepare", [never_registered, unregistered, successor, under_another_receptionist, subscriber])
def test_client_cannot_call_any_other_ref(prepare: Callable[[ClusteredActorSystem], Awaitable[MatchRef]]) -> None:
    """K7."""
    assert scores(prepare) == [None, None]


def test_registration_does_not_expose_the_same_path_on_another_node() -> None:
    """K7."""
    assert set(scores(namesake_on_another_node)) == {7, None}
