"""L28: the idle time of a sharded `Actor` starts after its awaited reentrant calls."""

import anyio
import pytest

from casty_trio import Behavior, Behaviors, Call, Passivation
from casty_trio.testing import Simulation, simulate
from tests.actors.objects.desks import LOG, Consumer, Desk, logged, read
from tests.node.objects.places import desk_at
from tests.node.test_planned_stop_on_both_loops import node

IDLE = Passivation(idle=8)


@pytest.mark.parametrize("place", ["sharded", "client"])
@pytest.mark.parametrize("how", ["call", "stream"])
def test_actor_stays_for_its_whole_idle_time_after_a_long_reply(how: str, place: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, place, passivation=IDLE) as (caller, desk):
            await (desk.work(21) if how == "call" else read(caller, desk.count, 3, 7))
            await anyio.sleep(7.9)
            assert not logged("closed")
            await anyio.sleep(2.5)
            assert logged("closed")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("how", ["call", "stream"])
def test_endless_poll_of_another_actor_keeps_an_actor_in_use(how: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "sharded", passivation=IDLE) as (caller, desk):
            consumer = await caller.start(Consumer, desk, how)
            await anyio.sleep(25)
            await caller.stop(consumer)
            LOG.clear()
            await anyio.sleep(7.9)
            assert (logged("closed"), caplog.messages) == ([], [])
            await anyio.sleep(2.5)
            assert logged("closed")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("how", ["call", "stream"])
def test_endless_poll_of_its_own_task_does_not_keep_an_actor_in_memory(how: str) -> None:
    def consumer(entity_id: str) -> Behavior[Call[Consumer]]:
        return Behaviors.of(Consumer, None, how)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a:
            a.spawn(Behaviors.sharded(consumer, num_shards=1, passivation=IDLE), "desks")
            await a.proxy(Desk, a.entity_ref("desks", "ann")).ordinary()
            LOG.clear()
            await anyio.sleep(25)
            assert logged("closed")

    simulate(scenario, seed=1)
