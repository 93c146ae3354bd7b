"""S6: a passivation forgets a remembered entity, unless that works without messages."""

import math
from collections.abc import Callable
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem, Passivation
from casty_trio.stores import MemoryStore
from tests.helpers.event_loops import long_on_asyncio
from tests.node.test_pollers_on_both_loops import VirtualTimeEnv

pytestmark = [pytest.mark.anyio, long_on_asyncio]

WORK: dict[str, Callable[[ActorContext[Any]], object]] = {
    "timer": lambda ctx: ctx.timers.periodic("beat", 100, "beat"),
    "task": lambda ctx: ctx.start_soon(anyio.sleep_forever),
    "child": lambda ctx: ctx.spawn(Behaviors.ignore()),
    "nothing": lambda ctx: None,
}
PASSIVATIONS = {"idle": Passivation(idle=1), "limit": Passivation(idle=math.inf, limit=1)}


def node(store: MemoryStore) -> ClusteredActorSystem:
    return ClusteredActorSystem("shop", store=store, env=VirtualTimeEnv())


def sessions(running: set[str], passivation: Passivation) -> Behavior[Any]:
    """An entity starts the work that its id names in its setup, and that of a message in its handler."""

    def session(name: str) -> Behavior[str]:
        def setup(ctx: ActorContext[str]) -> Behavior[str]:
            running.add(name)
            WORK.get(name, WORK["nothing"])(ctx)
            return Behaviors.receive(receive)

        def receive(ctx: ActorContext[str], message: str) -> None:
            if message == "cancel":
                ctx.timers.cancel("beat")
            elif message in WORK:
                WORK[message](ctx)

        return Behaviors.with_lifecycle(Behaviors.setup(setup), post_stop=lambda _: running.discard(name))

    return Behaviors.sharded(session, num_shards=2, remember_entities=True, passivation=passivation)


@pytest.mark.parametrize("passivation", PASSIVATIONS)
@pytest.mark.parametrize("work", ["timer", "task", "child"])
async def test_entity_that_works_without_messages_is_never_forgotten(
    autojump_clock: MockClock, work: str, passivation: str
) -> None:
    store = MemoryStore()
    running = set[str]()
    async with node(store) as system:
        system.spawn(sessions(running, PASSIVATIONS[passivation]), "session")
        for name in (work, "idle", "last"):  # with the limit, the first is the oldest before its setup has run
            system.entity_ref("session", name).tell("hello")
        await anyio.sleep(30)
        assert work in running
        assert len(running) <= 2
        before = running.copy()
    async with node(store) as system:
        system.spawn(sessions(running, Passivation(math.inf)), "session")
        await anyio.sleep(5)
        assert running == before


@pytest.mark.parametrize("passivation", PASSIVATIONS)
async def test_entity_is_passivated_when_its_timer_has_ended(autojump_clock: MockClock, passivation: str) -> None:
    running = set[str]()
    async with node(MemoryStore()) as system:
        system.spawn(sessions(running, PASSIVATIONS[passivation]), "session")
        for name, message in [("timer", "hello"), ("other", "hello"), ("timer", "cancel"), ("last", "hello")]:
            system.entity_ref("session", name).tell(message)
            await anyio.sleep(5)
        await anyio.sleep(15)
        assert len(running) <= 1


async def test_entity_over_the_limit_whose_setup_fails_is_not_forgotten(autojump_clock: MockClock) -> None:
    running = set[str]()

    def sensor(name: str) -> Behavior[str]:
        def setup(ctx: ActorContext[str]) -> Behavior[str]:
            if anyio.current_time() < 3:
                raise ConnectionError
            running.add(name)
            WORK["timer"](ctx)
            return Behaviors.ignore()

        return Behaviors.setup(setup)

    async with node(MemoryStore()) as system:
        system.spawn(Behaviors.sharded(sensor, remember_entities=True, passivation=Passivation(limit=2)), "sensor")
        for number in range(10):
            system.entity_ref("sensor", str(number)).tell("hello")
        await anyio.sleep(60)
    assert len(running) == 10
