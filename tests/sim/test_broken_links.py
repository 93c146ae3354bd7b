"""Simulated clusters in which only the link between two members is broken."""

from dataclasses import dataclass
from random import Random

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Entity
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.helpers.long_cases import long_after


@dataclass
class Count:
    value: int = 0


class Stock(Entity[Count], num_shards=8):
    async def add(self) -> int:
        self.state.value += 1
        return self.state.value


@dataclass
class Ping:
    reply_to: ActorRef[int]


def echo(entity_id: str) -> Behavior[Ping]:
    async def receive(ctx: ActorContext[Ping], message: Ping) -> None:
        message.reply_to.tell(0)

    return Behaviors.receive(receive)


def serve(system: ClusteredActorSystem, has_store: bool) -> None:
    if has_store:
        system.serve(Stock)
    else:
        system.spawn(Behaviors.sharded(echo, num_shards=8), "echo")


async def call(system: ClusteredActorSystem, entity_id: str, has_store: bool) -> int:
    if has_store:
        return await system.entity(Stock, entity_id, call_timeout=5).add()
    return await system.ask(system.entity_ref("echo", entity_id), Ping, timeout=5)


@pytest.mark.parametrize("seed", long_after(2, range(1, 201)))
def test_one_end_of_a_broken_link_stays_out_until_it_is_repaired(seed: int) -> None:
    """C13: all entities reply within a minute, and the attempts of the removed node to join change nothing."""
    rng = Random(seed)
    has_store = seed % 2 == 0
    is_one_way = seed % 4 < 2
    size = 8 if seed % 49 == 0 else rng.choice([3, 3, 3, 4])  # of eight members, not all ping each other
    names = [f"n{number}" for number in range(1, size + 1)]
    one, other = rng.sample(names, 2)
    options: dict[str, object] = {"store": MemoryStore(), "seed_nodes": None} if has_store else {}

    async def call_all(nodes: Cluster, callers: list[str]) -> set[int]:
        """Call each entity from each of these nodes, and return the replies to the last node."""
        replies = [{await call(nodes.systems[name], str(n), has_store) for n in range(8)} for name in callers]
        return replies[-1]

    async def scenario(sim: Simulation) -> None:
        async with cluster(
            sim, *names[:3], on_downed="rejoin", on_start=lambda system: serve(system, has_store), **options
        ) as nodes:
            await nodes.form(*names)
            await call_all(nodes, names)
            await trio.sleep(rng.uniform(0, 2))
            before = nodes.systems[one].members
            younger = max((each for each in before if each.node_id in (one, other)), key=lambda each: each.age)
            staying = [name for name in names if name != younger.node_id]
            witness = nodes.systems[staying[0]]

            sim.network.set_conditions(Conditions(stalled=True), one_way=(one, other))
            sim.network.set_conditions(Conditions(stalled=not is_one_way), one_way=(other, one))
            with trio.fail_after(60):
                await trio.sleep(30)  # nobody is removed earlier, and polling costs CPU time
                await nodes.wait_formed(*staying)
                await call_all(nodes, staying)

            if rng.random() < 0.5:  # a new process remembers nothing about the link
                sim.host(younger.node_id).crash()
                await nodes.wait_ended(younger.node_id)
                nodes.start(younger.node_id)
            for _ in range(12):
                await trio.sleep(1)
                assert [each.uid for each in witness.members] == [each.uid for each in before if each != younger]

            nodes.heal([one], [other])
            await nodes.wait_formed(*names)
            counts = await call_all(nodes, names)
            assert not has_store or counts == {3 * size - 1}

    simulate(scenario, seed)
