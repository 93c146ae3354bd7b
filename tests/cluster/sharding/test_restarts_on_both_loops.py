"""Singletons, daemons, remembered entities and projections come back after a failure (S10)."""

from collections.abc import Callable
from itertools import pairwise

import anyio
import pytest

from casty_trio import (
    ActorContext,
    AllForOneStrategy,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Directive,
    OneForOneStrategy,
    Settings,
)
from casty_trio._monitoring.problem_detection import Problem, find_problems
from casty_trio.settings import EntitySettings
from casty_trio.testing import TestSystem
from tests.durable.engine.tills import Sold, till

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Database:
    """Refuses all calls until the test sets `is_up`."""

    def __init__(self) -> None:
        self.is_up = False
        self.refused_at: list[float] = []
        self.reached = anyio.Event()

    def call(self) -> None:
        if not self.is_up:
            self.refused_at.append(anyio.current_time())
            raise ConnectionError("no database")
        self.reached.set()


def poller(database: Database, way: str) -> Behavior[str]:
    """An actor that calls the database once after each start. ``way`` is the place of the call, or the strategy."""

    async def call() -> None:
        database.call()

    def receive(ctx: ActorContext[str], text: str) -> None:
        if text == "poll":
            database.call()

    def setup(ctx: ActorContext[str]) -> Behavior[str]:
        if way == "setup":
            database.call()
        elif way == "task":
            ctx.start_soon(call)
        else:
            ctx.self.tell("poll")
        return Behaviors.receive(receive)

    strategies = {"limit": OneForOneStrategy(), "escalation": OneForOneStrategy(decider=lambda _: Directive.escalate)}
    return Behaviors.supervise(Behaviors.setup(setup), strategies[way]) if way in strategies else Behaviors.setup(setup)


def singleton(system: ClusteredActorSystem, database: Database, way: str) -> None:
    system.spawn(Behaviors.singleton(poller(database, way)), "poller")


def daemon(system: ClusteredActorSystem, database: Database, way: str) -> None:
    def worker(index: int, count: int) -> Behavior[str]:
        return poller(database, way)

    system.spawn(Behaviors.daemons(worker, count=1), "poller")


def remembered(system: ClusteredActorSystem, database: Database, way: str) -> None:
    def entity(entity_id: str) -> Behavior[str]:
        return poller(database, way)

    system.spawn(Behaviors.sharded(entity, num_shards=1, remember_entities=True), "poller")
    system.entity_ref("poller", "a/b").tell("start")


def projection(system: ClusteredActorSystem, database: Database, way: str) -> None:
    on_reset = database.call if way == "setup" else None
    system.spawn(till("a")).tell(1)
    system.spawn(Behaviors.projection(lambda _: database.call(), Sold, on_reset=on_reset), "poller")


Spawn = Callable[[ClusteredActorSystem, Database, str], None]
ACTORS = (singleton, daemon, remembered)
WAYS = ("setup", "handler", "task", "limit", "escalation")
CASES = [*((spawn, way) for spawn in ACTORS for way in WAYS), (projection, "setup"), (projection, "handler")]


async def problems(system: ClusteredActorSystem) -> list[Problem]:
    return find_problems(await system.inspector.cluster(), await system.inspector.top())


@pytest.mark.parametrize(("spawn", "way"), CASES)
async def test_failed_actor_comes_back_and_is_a_problem_meanwhile(spawn: Spawn, way: str) -> None:
    """S10."""
    database = Database()
    async with TestSystem() as system:
        spawn(system, database, way)
        await anyio.sleep(10)
        delays = [later - earlier for earlier, later in pairwise(database.refused_at) if later - earlier > 0.5]
        assert delays == pytest.approx([1, 2, 4], rel=0.25)
        [problem] = await problems(system)
        assert problem.is_severe
        assert "and waits to restart: ConnectionError: no database" in problem.description

        database.is_up = True
        with anyio.fail_after(10):
            await database.reached.wait()
        assert not any("waits to restart" in each.text for each in await problems(system))


async def test_problem_lasts_as_long_as_the_back_off() -> None:
    settings = Settings(entities=EntitySettings(min_restart_delay=600, max_restart_delay=600))
    async with TestSystem(settings=settings) as system:
        singleton(system, Database(), "handler")
        await anyio.sleep(310)
        assert [each.text for each in await problems(system)] == ["has failed once, and waits to restart"]


async def test_daemon_that_stops_with_its_failed_sibling_comes_back() -> None:
    strategy = AllForOneStrategy(max_restarts=0)
    starts: list[int] = []

    def fail(ctx: ActorContext[str], text: str) -> None:
        raise ValueError(text)

    def worker(index: int, count: int) -> Behavior[str]:
        starts.append(index)
        return Behaviors.supervise(Behaviors.receive(fail), strategy)

    async with TestSystem() as system:
        workers = system.spawn(Behaviors.daemons(worker, count=2), "workers")
        await anyio.sleep(1)
        workers.worker(0).tell("fail")
        await anyio.sleep(2)
        assert sorted(starts) == [0, 0, 1, 1]
