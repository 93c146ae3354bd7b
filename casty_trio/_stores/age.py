"""Measures the age of rows without a wall clock, which may jump.

The store has an *age counter*: the seconds during which nodes have used it. A row that expires contains the value of this
counter at its commit. `PersistenceService` runs `count_age`, and removes the old rows.

A node reads the counter, waits for an interval of its own monotonic clock, and raises the counter to the sum of both. So any
number of nodes advance it no faster than one, and a node that wakes up after a pause adds at most one interval. The counter
stands still while no node runs. Rows then stay longer than necessary, which does no harm.
"""

from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

import anyio

from casty_trio._base.event_loop import current_time

AGE_COUNTER: Final = "coalesce((SELECT seconds FROM casty_age WHERE id = 1), 0)"
"""The current value of the counter, as an expression of SQL."""

AGE_STEP: Final = 30
"""The largest step of the counter, in seconds. A row may be this much younger than the counter shows."""

FIRST_STEP: Final = 2
"""Seconds after its start at which a node first advances the age counter.

This is short, so that programs that run only briefly count, too. The intervals double up to `AGE_STEP`.
"""


async def count_age(advance: Callable[[int, int], Awaitable[int]], remove_old: Callable[[], Awaitable[None]]) -> NoReturn:
    """Advance the age counter for as long as the node runs.

    Parameters:
        advance: calls `StateStore.advance_age`.
        remove_old: removes the rows that have expired. It is called after each step.
    """
    seen = await advance(0, 0)
    step = FIRST_STEP
    next_step_at = current_time() + step
    while True:
        await anyio.sleep_until(next_step_at)
        seen = await advance(seen, step)
        step = min(2 * step, AGE_STEP)
        next_step_at = current_time() + step
        await remove_old()
