"""Text of `ActorSystem.tree()`: names, states and queued messages of actors."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Backoff, Behaviors, OneForOneStrategy
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Get, async_counter, counter, hung, recorder
from tests.actors.supervised_actors import Boom, checked_system, scripted_actor, supervised

pytestmark = pytest.mark.anyio


async def test_tree_shows_states_and_queued_messages(autojump_clock: MockClock) -> None:
    async with ActorSystem("demo") as system:
        assert system.tree() == "demo"
        system.spawn(counter(), "idle")
        busy = system.spawn(hung(), "busy")
        strategy = OneForOneStrategy(backoff=Backoff(100, 100))
        restarting = system.spawn(supervised([], strategy), "restarting")
        top = Behaviors.setup(lambda ctx: recorder([ctx.spawn(scripted_actor([], spawn_leaf), name) for name in "ab"]))
        system.spawn(top, "top")
        stopping = system.spawn(hung(), "stopping")
        for message in range(3):
            busy.tell(message)
        restarting.tell(Boom())
        restarting.tell("waits")
        stopping.tell("hang")
        await anyio.sleep(2)
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(system.stop, stopping)
            await wait_all_tasks_blocked()
            assert system.tree().splitlines() == [
                "demo",
                "├── idle  running, 0 queued",
                "├── busy  busy for 2.0 s, 2 queued",
                "├── restarting  waiting to restart, 1 queued",
                "├── top  running, 0 queued",
                "│   ├── a  running, 0 queued",
                "│   │   └── leaf  running, 0 queued",
                "│   └── b  running, 0 queued",
                "│       └── leaf  running, 0 queued",
                "└── stopping  stopping, 0 queued",
            ]
        await system.stop(busy, grace=0)


def spawn_leaf(ctx: Ctx) -> None:
    ctx.spawn(counter(), "leaf")


async def test_idle_actor_is_not_shown_as_busy(autojump_clock: MockClock) -> None:
    """Busy times of finished async handlers do not remain."""
    async with checked_system() as system:
        ref: Any = system.spawn(async_counter(), "worker")
        for _ in range(10):
            total: int = await system.ask(ref, Get)
            assert total == 0
            await anyio.sleep(5)
        assert "worker  running, 0 queued" in system.tree()


async def test_tree_shows_hundred_levels() -> None:
    def nested_actor(levels: int) -> Any:
        return scripted_actor([], lambda ctx: ctx.spawn(nested_actor(levels - 1), "c") and None if levels else None)

    async with checked_system() as system:
        system.spawn(nested_actor(100), "c")
        while system.report().actors < 101:
            await anyio.lowlevel.checkpoint()
        await wait_all_tasks_blocked()
        assert len(system.tree().splitlines()) == 102
