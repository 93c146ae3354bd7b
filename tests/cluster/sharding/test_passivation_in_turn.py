"""Actors that are idle together stop in turn (S7). The tests lower the bound, so that a few actors count as many."""

from collections.abc import AsyncIterator

import pytest
import trio

from casty_trio import Actor, Behaviors, Passivation, resource
from casty_trio._cluster.sharding.entities import passivation
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import make_node


@pytest.fixture(autouse=True)
def small_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passivation, "MAX_STOPPING", 2)


class Session(Actor):
    def __init__(self, stops: list[float]) -> None:
        self._stops = stops

    async def visit(self) -> None:
        pass

    @resource
    async def _row(self) -> AsyncIterator[None]:
        yield
        self._stops.append(trio.current_time())
        await trio.sleep(3)


def seconds_until_stops(sessions: int, last_visit: float = 0.0) -> list[int]:
    """When the clean-ups start. The node checks the sessions every 10 s, and first finds them idle after 50 s."""
    stops: list[float] = []

    async def scenario(sim: Simulation) -> list[int]:
        async with make_node(sim) as system:
            system.spawn(Behaviors.sharded(Behaviors.of(Session, stops), num_shards=1, passivation=Passivation(idle=40.0)))
            for number in range(sessions):
                await system.proxy(Session, str(number)).visit()
            started = trio.current_time()

            await trio.sleep(last_visit)
            await system.proxy(Session, str(sessions - 1)).visit()
            await trio.sleep(70)
            return [round(each - started) for each in stops]

    return simulate(scenario, 1).value


def test_idle_actors_stop_in_turn() -> None:
    """S7."""
    assert seconds_until_stops(5) == [50, 50, 53, 53, 56]


def test_remaining_idle_actors_stop_together_when_the_next_check_is_due() -> None:
    assert seconds_until_stops(13)[7:] == [59, 60, 60, 60, 60, 60]


def test_actor_that_is_called_before_its_turn_gets_its_whole_idle_time_again() -> None:
    assert seconds_until_stops(3, last_visit=52.0) == [50, 50, 100]
