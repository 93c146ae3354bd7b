"""Entities whose shards move between nodes: passivation, stop messages and fencing tokens."""

from collections.abc import Callable

import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, Passivation, ShardEnvelope
from casty_trio.cluster import EntityInfo
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.sharding.recorded_entities import Close, Diary, GetInfo, Msg, Record
from tests.helpers.long_cases import long_after

THREE = ("n1", "n2", "n3")
Region = ActorRef[ShardEnvelope[Msg]]


def get_info(entity_id: str) -> Callable[[ActorRef[EntityInfo]], ShardEnvelope[Msg]]:
    return lambda reply_to: ShardEnvelope(entity_id, GetInfo(reply_to))


@pytest.mark.parametrize("seed", long_after(1, range(2)))
def test_moves_and_passivation_lose_no_message(seed: int) -> None:
    """S2, S7: nodes join and leave while entities are passivated by limit, by idle time and on request.

    An entity never has two actors, on any node, and handles the messages of each sender in order.
    """

    async def scenario(sim: Simulation) -> None:
        diary = Diary()
        regions: dict[str, Region] = {}
        sent: dict[str, list[int]] = {f"{number}": [] for number in range(12)}

        def on_start(system: ClusteredActorSystem) -> None:
            passivation = Passivation(limit=3, idle=1.0)
            sharded = Behaviors.sharded(diary.behavior, num_shards=6, passivation=passivation, stop_message=Close(0.05))
            regions[system.node_id] = system.spawn(sharded, "cart")

        async def feed() -> None:
            for number in range(600):
                entity_id = f"{number % 12}"
                options = {"passivate": True} if number % 7 == 0 else {}
                regions["n1"].tell(ShardEnvelope(entity_id, Record(number, **options)))
                sent[entity_id].append(number)
                await trio.sleep(0.03)

        async with cluster(sim, on_start=on_start) as nodes:
            await nodes.form("n1")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed)
                await trio.sleep(2)
                nodes.start("n2")
                await nodes.wait_formed("n1", "n2")
                await trio.sleep(3)
                nodes.start("n3")
                await nodes.wait_formed(*THREE)
                await trio.sleep(4)
                nodes.sim.host("n2").terminate()
                await nodes.wait_ended("n2")
            await trio.sleep(20)
            for entity_id, numbers in sent.items():
                assert diary.handled(entity_id) == numbers, entity_id
            assert diary.actors("0") > 1

    run(scenario, seed)


def test_fencing_token_grows_when_an_entity_moves() -> None:
    """S1."""

    async def scenario(sim: Simulation) -> None:
        diary = Diary()
        regions: dict[str, Region] = {}

        def on_start(system: ClusteredActorSystem) -> None:
            regions[system.node_id] = system.spawn(Behaviors.sharded(diary.behavior, num_shards=4), "cart")

        async def tokens() -> list[tuple[int, int]]:
            found: list[tuple[int, int]] = []
            for entity_id in "abcdefgh":
                info = await nodes.systems["n3"].ask(regions["n3"], get_info(entity_id), timeout=20.0)
                found.append(info.fencing_token)
            return found

        async with cluster(sim, on_start=on_start) as nodes:
            await nodes.form("n1")
            nodes.start("n2", "n3")
            await nodes.wait_formed(*THREE)
            await trio.sleep(10)
            before = await tokens()
            for leaver in ("n1", "n2"):
                nodes.sim.host(leaver).terminate()
                await nodes.wait_ended(leaver)
            after = await tokens()
            assert all(late >= early for early, late in zip(before, after, strict=True))
            assert sum(late > early for early, late in zip(before, after, strict=True)) > 1

    run(scenario)
