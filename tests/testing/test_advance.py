"""`TestSystem.advance` passivates idle actors, and a simulated crash ends the clean-ups of actors."""

from collections.abc import AsyncIterator

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Passivation, resource
from casty_trio.testing import SimulatedEnv, Simulation, TestSystem, simulate


class Session(Actor):
    def __init__(self, log: list[str]) -> None:
        self._log = log

    @resource
    async def saved(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await trio.lowlevel.checkpoint()
            self._log.append("saved")

    async def use(self) -> None:
        self.ctx.schedule("late", 600, self._remind)

    async def _remind(self) -> None:
        self._log.append("reminded")


@pytest.mark.trio
async def test_advance_passivates_an_actor_after_its_idle_time(entity_system: TestSystem) -> None:
    log: list[str] = []
    entity_system.spawn(Behaviors.sharded(Behaviors.of(Session, log), passivation=Passivation(idle=60)))
    for _ in range(3):
        await entity_system.proxy(Session, "a").use()
        await entity_system.advance(59)
    assert log == []
    await entity_system.advance(2)
    assert log == ["saved"]


@pytest.mark.trio
async def test_advance_fires_no_timer_of_an_actor_that_is_passivated_earlier(entity_system: TestSystem) -> None:
    log: list[str] = []
    entity_system.spawn(Behaviors.sharded(Behaviors.of(Session, log), passivation=Passivation(idle=60)))
    await entity_system.proxy(Session, "a").use()
    await entity_system.advance(3600)
    assert log == ["saved"]


def test_clean_up_cannot_pass_an_await_after_a_crash(caplog: pytest.LogCaptureFixture) -> None:
    log: list[str] = []

    async def program(env: SimulatedEnv, name: str) -> None:
        async with ClusteredActorSystem("gateway", name, env=env, insecure=True) as node:
            node.spawn(Behaviors.sharded(Behaviors.of(Session, log)))
            await node.proxy(Session, "a").use()
            log.append("used")
            await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sim.host("a").run, program)
            await trio.sleep(5)
            sim.host("a").crash()

    simulate(scenario, seed=1)
    assert log == ["used"]
    assert "was cancelled" not in caplog.text
