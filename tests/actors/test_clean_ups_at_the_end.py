"""At the end of a system, clean-ups get more time while others keep finishing (L38)."""

import math
from collections.abc import AsyncIterator

import anyio
import pytest
import trio
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, Behaviors, resource


class Database:
    """Has one connection, so the saves wait for each other."""

    def __init__(self, seconds: float) -> None:
        self.saved = 0
        self._seconds = seconds
        self._connection = anyio.Lock()

    async def save(self, *_: object) -> None:
        async with self._connection:
            await anyio.sleep(self._seconds)
        self.saved += 1


class Session(Actor):
    def __init__(self, database: Database) -> None:
        self._database = database

    @resource
    async def _row(self) -> AsyncIterator[None]:
        yield
        await self._database.save()


def seconds_to_end(*databases: Database, cancel_after: float = math.inf) -> float:
    """Start a session for each of the databases, and measure how long the end of their system takes."""

    async def program() -> float:
        with trio.move_on_after(cancel_after):
            async with ActorSystem() as system:
                for database in databases:
                    await system.start(Session, database)
        return trio.current_time()

    return trio.run(program, clock=MockClock(autojump_threshold=0))


def test_resources_that_wait_for_each_other_all_save() -> None:
    """L38."""
    database = Database(2)
    assert seconds_to_end(*[database] * 9) == pytest.approx(18, abs=0.2)
    assert database.saved == 9


def test_hooks_that_wait_for_each_other_all_save() -> None:
    """L38."""
    database = Database(0.1)

    async def program() -> None:
        async with ActorSystem() as system:
            for _ in range(50):
                system.spawn(Behaviors.with_lifecycle(Behaviors.ignore(), post_stop=database.save))
            await anyio.sleep(1)

    trio.run(program, clock=MockClock(autojump_threshold=0))
    assert database.saved == 50


def test_hanging_clean_ups_end_one_grace_period_after_the_last_save() -> None:
    assert seconds_to_end(Database(3), Database(math.inf), Database(math.inf)) == pytest.approx(3 + 5, abs=0.2)


def test_endless_queue_of_saves_ends_after_four_grace_periods() -> None:
    assert seconds_to_end(*[Database(3)] * 20) == pytest.approx(20, abs=0.2)


def test_cancellation_ends_the_prolonged_clean_ups() -> None:
    assert seconds_to_end(*[Database(2)] * 9, cancel_after=9) == pytest.approx(9, abs=0.2)
