"""Asks with ``watch=True``, which fail when the asked actor stops (L5)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio._actors.asks.ask import AskSlot
from casty_trio.errors import ActorStoppedError, AskTimeoutError, UsageError
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Get, counter, silent
from tests.actors.supervised_actors import checked_system
from tests.helpers.internals import runtime_of

pytestmark = pytest.mark.anyio


async def test_watching_ask_fails_when_the_asked_actor_stops(autojump_clock: MockClock) -> None:
    """L5, L33: also if the actor has handled the message without a reply."""
    async with checked_system() as system:
        target = system.spawn(silent())

        async def ask() -> None:
            with pytest.raises(ActorStoppedError):
                await system.ask(target, Get, timeout=100, watch=True)

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            await system.stop(target)
        assert anyio.current_time() == 0


async def test_watching_ask_leaves_no_watcher_after_its_reply() -> None:
    async with checked_system() as system:
        replying: Any = system.spawn(counter())
        total: int = await system.ask(replying, Get, watch=True)
        assert total == 0
        assert not replying.cell.extras.watches.watchers


async def test_watching_ask_of_a_living_actor_times_out(autojump_clock: MockClock) -> None:
    """L5: while the asked actor lives, a watching ask waits for its time-out too."""
    async with checked_system() as system:
        ref = system.spawn(silent())
        with pytest.raises(AskTimeoutError):
            await system.ask(ref, Get, timeout=3, watch=True)
        assert anyio.current_time() == 3


async def test_reply_ref_cannot_be_asked_with_watch() -> None:
    """L5: it has no actor to watch. The error is raised before the message is sent."""
    async with checked_system() as system:
        slot = AskSlot(runtime_of(system), system.dead_letters, 1.0, anyio.current_time())
        with pytest.raises(UsageError):
            await system.ask(slot, Get, watch=True)
        now = system.report()
        assert (now.dead_letters, now.open_asks) == (0, 0)
