"""Memory stays flat: stopped actors need no garbage collection, and an entity class has a limit by default."""

import gc
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Entity, Passivation
from casty_trio.errors import ActorStoppedError
from casty_trio.stores import MemoryStore
from tests.node.test_planned_stop_on_both_loops import warnings_in
from tests.node.test_pollers_on_both_loops import VirtualTimeEnv

pytestmark = pytest.mark.anyio


@dataclass
class Total:
    value: int = 0


class Page(Entity[Total]):
    async def add(self) -> int:
        self.state.value += 1
        return self.state.value


class IdlePage(Page, passivation=Passivation(idle=100)):
    pass


class KeptPage(Page, passivation=Passivation(limit=math.inf)):
    pass


def node() -> ClusteredActorSystem:
    return ClusteredActorSystem("shop", store=MemoryStore(), env=VirtualTimeEnv())


@contextmanager
def no_actors_in_cycles() -> Iterator[None]:
    gc.collect()
    gc.disable()
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        found = Counter(type(each).__name__ for each in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert not found.keys() & {"ActorCell", "DurableActor", "MailboxChannel", "Children"}, found


def busy(name: str = "") -> Behavior[ActorRef[int]]:
    """An actor with a child, a pool, a timer, a task, a stash and a watch. It stops after its first message."""

    def setup(ctx: ActorContext[Any]) -> Behavior[Any]:
        ctx.watch(ctx.spawn(Behaviors.ignore()))
        ctx.spawn(Behaviors.pool(Behaviors.ignore(), 2))
        ctx.timers.periodic("tick", 100, None)
        ctx.start_soon(anyio.sleep_forever)
        ctx.stash.unstash_all()
        return Behaviors.receive(reply)

    async def reply(ctx: ActorContext[Any], reply_to: ActorRef[int]) -> Behavior[Any]:
        await anyio.sleep(0.1)
        reply_to.tell(1)
        return Behaviors.stopped()

    return Behaviors.setup(setup)


@pytest.mark.parametrize("kind", ["actor", "sharded", "entity"])
async def test_stopped_actor_leaves_no_reference_cycle(autojump_clock: MockClock, kind: str) -> None:
    async with node() as system:
        system.spawn(Behaviors.sharded(busy), "busy")
        system.serve(Page)
        with no_actors_in_cycles():
            for number in range(5):
                if kind == "entity":
                    await system.entity(Page, str(number)).add()
                else:
                    await system.ask(
                        system.spawn(busy()) if kind == "actor" else system.entity_ref("busy", str(number)), lambda ref: ref
                    )
            await anyio.sleep(200)
            assert system.actor_at("/Page/0") is None


async def test_context_that_outlives_its_actor_keeps_working(autojump_clock: MockClock) -> None:
    kept: list[ActorContext[object]] = []

    def setup(ctx: ActorContext[object]) -> Behavior[object]:
        kept.append(ctx)
        return Behaviors.stopped()

    async with ActorSystem() as system:
        address = system.spawn(Behaviors.setup(setup)).address
        await anyio.sleep(1)
        ctx = kept.pop()
        ctx.timers.once("late", 1, "tick")
        ctx.stash.add("late")
        ctx.self.tell("late")
        with pytest.raises(ActorStoppedError):
            await system.ask(ctx.self, lambda ref: ref)
        assert ctx.self.address == address
        del ctx
        await anyio.sleep(2)
        assert system.report().dead_letters == 3


@pytest.mark.parametrize(("cls", "expected"), [(Page, 5), (IdlePage, 5), (KeptPage, 8)])
async def test_entity_class_has_a_limit_unless_it_names_one(
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    cls: type[Page],
    expected: int,
) -> None:
    """S7."""
    monkeypatch.setattr("casty_trio._durable.entities.serving.method_runner.RUNNING_LIMIT", 5)
    async with node() as system:
        system.serve(cls)
        for number in range(8):
            await system.entity(cls, str(number)).add()
        await anyio.sleep(1)
        assert sum(system.actor_at(f"/{cls.__name__}/{number}") is not None for number in range(8)) == expected
        assert await system.entity(cls, "0").add() == 2
    assert ["Passivation(limit=...)" in line for line in warnings_in(caplog)] == [True] * (expected < 8)
