"""Asks and tells to counters in another process."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio

from casty_trio import ActorRef
from tests.tools.bench.programs.measuring import (
    CALLERS,
    REMOTE_ASKS,
    REMOTE_CALLS,
    REMOTE_TELLS,
    WARM_UP,
    Result,
    check,
    timed,
)

M = TypeVar("M")

Ask = Callable[[str], Awaitable[int]]
"""Asks the counter with a name for its count."""

BURST = 500
"""Number of tells after which the sender waits for room, so that its writer can run."""


async def warm_up(ask: Ask, ref: ActorRef[M], add: Callable[[], M]) -> None:
    """Tell and ask the counter ``warm-up``, which ``ref`` leads to."""
    for i in range(WARM_UP):
        ref.tell(add())
        check(await ask("warm-up"), i + 1)


async def sequential(ask: Ask, result: Result) -> None:
    """Measure asks of one caller."""
    await ask("a")
    with timed(result, "ask_per_s", REMOTE_ASKS):
        for _ in range(REMOTE_ASKS):
            await ask("a")


async def concurrent(ask: Ask, result: Result) -> None:
    """Measure asks of 64 tasks, each to its own counter."""
    replies = 0

    async def call(name: str) -> None:
        nonlocal replies
        for _ in range(REMOTE_CALLS):
            await ask(name)
            replies += 1

    with timed(result, "ask_64_per_s", CALLERS * REMOTE_CALLS):
        async with anyio.create_task_group() as tasks:
            for i in range(CALLERS):
                tasks.start_soon(call, f"b{i}")
    check(replies, CALLERS * REMOTE_CALLS)


async def tells(ask: Ask, ref: ActorRef[M], add: Callable[[], M], result: Result) -> None:
    """Measure tells to the counter ``c``, which ``ref`` leads to, until it has handled all of them."""
    handled = 0
    with timed(result, "tell_per_s", REMOTE_TELLS):
        for i in range(REMOTE_TELLS):
            if i % BURST:
                ref.tell(add())
            else:
                await ref.send(add())
        while handled < REMOTE_TELLS:
            handled = await ask("c")
    check(handled, REMOTE_TELLS)
