"""Asks with ``watch=True``, which fail when the asked actor stops (L5)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorStoppedError, AskTimeoutError, Behaviors, UsageError
from casty_trio._actors.asks.ask import AskSlot
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Get, counter, silent
from tests.actors.supervised_actors import checked_system
from tests.helpers.internals import runtime_of

pytestmark = pytest.mark.anyio


async def test_watching_ask_fails_when_the_asked_actor_stops(autojump_clock: MockClock) -> None:
    """L5: also if the actor has handled the message without a reply."""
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


async def test_ask_or_none_returns_none_only_after_a_timeout(autojump_clock: MockClock) -> None:
    """L5: while the asked actor lives, a watching ask waits for its time-out too."""
    async with checked_system() as system:
        ref = system.spawn(silent())
        with pytest.raises(AskTimeoutError):
            await system.ask(ref, Get, timeout=3, watch=True)
        assert anyio.current_time() == 3
        assert await system.ask_or_none(ref, Get, timeout=2) is None
        assert anyio.current_time() == 5
        await system.stop(ref)
        with pytest.raises(ActorStoppedError):
            await system.ask_or_none(ref, Get)
        reply: int | None = await system.ask_or_none(system.spawn(counter(4)), Get)
        assert reply == 4


async def test_actor_can_use_ask_or_none(autojump_clock: MockClock) -> None:
    """By its context, and by the system of the context."""

    async def forward(ctx: ActorContext[ActorRef[object]], reply_to: ActorRef[object]) -> None:
        reply_to.tell([await asker.ask_or_none(ref, Get, timeout=1) for asker in (ctx, ctx.system)])

    async with checked_system() as system:
        ref = system.spawn(silent())
        replies: object = await system.ask(system.spawn(Behaviors.receive(forward)), lambda reply_to: reply_to)
        assert replies == [None, None]


async def test_reply_ref_cannot_be_asked_with_watch() -> None:
    """L5: it has no actor to watch. The error is raised before the message is sent."""
    async with checked_system() as system:
        slot = AskSlot(runtime_of(system), system.dead_letters, 1.0, anyio.current_time())
        with pytest.raises(UsageError):
            await system.ask(slot, Get, watch=True)
        now = system.report()
        assert (now.dead_letters, now.open_asks) == (0, 0)
