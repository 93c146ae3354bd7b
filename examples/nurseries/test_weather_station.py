"""Tests with a real socket and a real database. The fixture `actor_system` fails a test in which an actor fails."""

import sqlite3
from pathlib import Path

import pytest

from casty_trio import ActorSystem
from casty_trio.testing import ActorFailures
from examples.nurseries.weather_station import ALARMS, READINGS, Archive, Reading, send, start_station

pytestmark = pytest.mark.trio


async def test_frost_raises_one_alarm_for_each_place(actor_system: ActorSystem, tmp_path: Path) -> None:
    _, port = await start_station(actor_system, tmp_path / "readings.db")
    async with actor_system.pubsub.follow(ALARMS) as alarms:
        await send(port, "garden -1", "garden -2", "no reading", "roof -3")
        assert [await anext(alarms), await anext(alarms)] == ["frost in the garden", "frost in the roof"]


async def test_archive_loses_only_the_reading_that_breaks_it(
    actor_system: ActorSystem, actor_failures: ActorFailures, tmp_path: Path
) -> None:
    actor_failures.allow(sqlite3.IntegrityError)
    archive, _ = await start_station(actor_system, tmp_path / "readings.db")
    for degrees in (10, float("nan"), 20):
        actor_system.pubsub.publish(READINGS, Reading("cellar", degrees))
    assert await archive.average("cellar") == 15


async def test_start_raises_the_error_of_a_resource(actor_system: ActorSystem, tmp_path: Path) -> None:
    with pytest.raises(sqlite3.OperationalError):
        await actor_system.start(Archive, tmp_path / "no folder" / "readings.db")
