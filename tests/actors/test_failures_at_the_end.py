"""L22: a handler that calls a stopped actor at the end of the system logs a warning. Other failures stay errors."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorContext, ActorSystem, Behavior, Behaviors, Every
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import make_node

Action = Callable[[], Awaitable[object]]


class Recorder(Actor):
    async def record(self) -> None:
        pass


class Sensor(Actor):
    def __init__(self, action: Action) -> None:
        self._action = action

    async def on_start(self) -> None:
        self.ctx.schedule("read", Every(seconds=1), self._read)

    async def _read(self) -> None:
        await anyio.sleep(0.5)
        await self._action()


def sensor(action: Action) -> Behavior[str]:
    async def read(ctx: ActorContext[str], message: str) -> None:
        await anyio.sleep(0.5)
        await action()

    def setup(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.timers.periodic("read", 1.0, "read")
        return Behaviors.receive(read)

    return Behaviors.setup(setup)


def failures(caplog: pytest.LogCaptureFixture) -> set[tuple[str, bool]]:
    """The level of each logged failure, and whether it has a traceback."""
    return {(each.levelname, bool(each.exc_info)) for each in caplog.records if " failed" in each.message}


async def start_sensors(system: ActorSystem, new_sensor: Callable[[], Behavior[Any]]) -> None:
    """Start sensors whose readings overlap, so that one of them is always busy."""
    for _ in range(5):
        system.spawn(new_sensor())
        await anyio.sleep(0.2)


@pytest.mark.parametrize("new_sensor", [lambda action: Behaviors.of(Sensor, action), sensor], ids=["class", "behaviour"])
@pytest.mark.trio
@pytest.mark.usefixtures("autojump_clock")
async def test_timer_that_calls_a_stopped_actor_at_the_end_is_a_warning(
    new_sensor: Callable[[Action], Behavior[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorSystem() as system:
        recorder = await system.start(Recorder)
        await start_sensors(system, partial(new_sensor, recorder.record))
        await anyio.sleep(1.1)
    assert failures(caplog) == {("WARNING", False)}


@pytest.mark.trio
@pytest.mark.usefixtures("autojump_clock")
async def test_other_exception_at_the_end_is_an_error(caplog: pytest.LogCaptureFixture) -> None:
    async def record() -> None:
        try:
            await recorder.record()
        except Exception as error:
            raise KeyError from error

    async with ActorSystem() as system:
        recorder = await system.start(Recorder)
        await start_sensors(system, partial(sensor, record))
        await anyio.sleep(1.1)
    assert {level for level, _ in failures(caplog)} == {"ERROR"}


@pytest.mark.trio
@pytest.mark.usefixtures("autojump_clock")
async def test_call_of_a_stopped_actor_is_an_error_while_the_system_runs(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorSystem() as system:
        recorder = await system.start(Recorder)
        await system.stop(recorder)
        caller = await system.start(Sensor, recorder.record)
        await anyio.sleep(1.2)
        await system.stop(caller)
    assert failures(caplog) == {("ERROR", True)}


def test_save_that_calls_a_stopped_actor_at_the_end_is_an_error(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async def save(ctx: ActorContext[str], message: str) -> None:
            if message == "stop":
                await recorder.record()

        def factory(entity_id: str) -> Behavior[str]:
            return Behaviors.receive(save)

        async with make_node(sim) as node:
            recorder = await node.start(Recorder)
            await node.stop(recorder)
            node.spawn(Behaviors.sharded(factory, stop_message="stop"), "cart")
            node.entity_ref("cart", "ann").tell("start")
            await anyio.sleep(1)

    simulate(scenario, seed=1)
    assert failures(caplog) == {("ERROR", True)}
