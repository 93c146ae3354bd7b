"""L23: an exception in a method, for each kind of call and each place of the actor."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorRef, Behavior, Behaviors, Call, OneForOneStrategy, ServiceKey, reentrant
from casty_trio.errors import ActorFailedError
from casty_trio.events import ActorFailed
from casty_trio.testing import TestSystem
from tests.actors.objects.desks import later, outcomes, read

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

each_kind = pytest.mark.parametrize("kind", ["awaited", "told", "timer", "adapter", "reentrant", "stream"])
each_place = pytest.mark.parametrize("place", ["alone", "pool", "service", "singleton", "sharded"])

SENSORS: ServiceKey[Call[Sensor]] = ServiceKey("sensors")


class Sensor(Actor):
    def __init__(self) -> None:
        self.total = 0

    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    async def fail(self, seconds: float) -> None:
        await anyio.sleep(seconds)
        raise ConnectionError("the cable is cut")

    async def fail_by_timer(self) -> None:
        self.ctx.schedule("poll", 0, self.fail, 1)

    async def fail_by_adapter(self) -> None:
        self.ctx.adapter(self.fail).tell(1)

    @reentrant
    async def fail_concurrently(self) -> None:
        await self.fail(1)

    @reentrant
    async def fail_in_stream(self) -> AsyncIterator[int]:
        yield 0
        await self.fail(1)

    @reentrant
    async def seconds(self, end: int) -> AsyncIterator[int]:
        for second in range(end):
            await anyio.sleep(1)
            yield second


def spawn_at(system: TestSystem, place: str, strategy: OneForOneStrategy | None) -> ActorRef[Call[Sensor]]:
    def sensor(entity_id: str = "") -> Behavior[Call[Sensor]]:
        return Behaviors.of(Sensor) if strategy is None else Behaviors.supervise(Behaviors.of(Sensor), strategy)

    if place == "sharded":
        system.spawn(Behaviors.sharded(sensor, num_shards=1), "sensor")
        return system.entity_ref("sensor", "ann")
    wrappers: dict[str, Callable[[Behavior[Call[Sensor]]], Behavior[Any]]] = {
        "alone": lambda inner: inner,
        "pool": lambda inner: Behaviors.pool(inner, 1),
        "service": lambda inner: Behaviors.discoverable(inner, key=SENSORS),
        "singleton": Behaviors.singleton,
    }
    return system.spawn(wrappers[place](sensor()), "sensor")


@asynccontextmanager
async def open_sensor(place: str, strategy: OneForOneStrategy | None = None) -> AsyncIterator[tuple[TestSystem, Sensor]]:
    """A system, and a sensor whose total is 40."""
    async with TestSystem() as system:
        sensor = system.proxy(Sensor, spawn_at(system, place, strategy))
        await sensor.add(40)
        yield system, sensor


async def fail_once(system: TestSystem, sensor: Sensor, kind: str) -> None:
    """Make a call that fails after a second. If it has a caller, wait for its `ActorFailedError`."""
    if kind == "told":
        system.tell(sensor.fail, 1)
    elif kind in ("timer", "adapter"):
        await (sensor.fail_by_timer() if kind == "timer" else sensor.fail_by_adapter())
    else:
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "awaited": lambda: sensor.fail(1),
            "reentrant": sensor.fail_concurrently,
            "stream": lambda: read(system, sensor.fail_in_stream),
        }
        with pytest.raises(ActorFailedError, match="ConnectionError: the cable is cut"):
            await calls[kind]()


@each_place
@each_kind
async def test_exception_ends_only_its_call(kind: str, place: str) -> None:
    """L23, L39: the attributes stay, a running stream continues, and a call that waits behind the failed one runs."""
    async with open_sensor(place) as (system, sensor):
        if place == "pool":  # a stream would occupy the only worker
            assert await outcomes(fail_once(system, sensor, kind), later(0.5, sensor.add(1))) == [None, 41]
        else:
            calls = read(system, sensor.seconds, 3), fail_once(system, sensor, kind), later(0.5, sensor.add(1))
            assert await outcomes(*calls) == [[0, 1, 2], None, 41]
        assert await later(2, sensor.add(1)) == 42


@each_place
@each_kind
async def test_exception_is_logged_published_and_counted_once(
    kind: str, place: str, caplog: pytest.LogCaptureFixture
) -> None:
    """L23."""
    published: list[ActorFailed] = []
    async with open_sensor(place) as (system, sensor):
        system.event_stream.subscribe(system.spawn(Behaviors.receive(lambda _, event: published.append(event))), ActorFailed)
        await fail_once(system, sensor, kind)
        await anyio.sleep(2)
        [report] = [each for each in system.report().types if each.name in ("sensor", "Sensor", SENSORS.name)]
    [record] = [each for each in caplog.records if each.levelname in ("WARNING", "ERROR")]
    assert "continues with the same object (strategy=" in record.getMessage()
    assert record.exc_info
    assert [each.failure for each in published] == [record.exc_info[1]]
    assert (report.failures, sum(method.calls.get("failed", 0) for method in report.methods)) == (1, 1)


@each_place
@each_kind
async def test_strategy_replaces_the_object_after_an_exception(kind: str, place: str) -> None:
    """L23."""
    async with open_sensor(place, OneForOneStrategy()) as (system, sensor):
        await fail_once(system, sensor, kind)
        assert await later(2, sensor.add(1)) == 1


@each_kind
async def test_strategy_cancels_the_other_streams_after_an_exception(kind: str) -> None:
    async with open_sensor("alone", OneForOneStrategy()) as (system, sensor):
        assert await outcomes(read(system, sensor.seconds, 3), fail_once(system, sensor, kind)) == [ActorFailedError, None]
