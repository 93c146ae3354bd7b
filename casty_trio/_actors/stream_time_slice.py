"""Limits for how long the items of buffered streams pass without a task switch."""

from typing import Final

from casty_trio._base.event_loop import EventLoop

DURATION: Final = 0.001
"""Seconds after which the sender or the reader of a buffered stream lets other tasks run."""

MAX_ITEMS: Final = 1000
"""The number of items after which they do so, even if the clock has not advanced. A virtual clock would never advance."""


class StreamTimeSlice:
    """The time in which buffered items may pass without a task switch, which costs several times as much as an item.

    All streams of a system share one slice. With a slice for each stream, a hundred busy streams would delay every other
    task by a tenth of a second in each round of the scheduler.
    """

    __slots__ = ("_ends", "_items_left", "_loop")

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._ends = 0.0
        self._items_left = 0

    async def checkpoint_if_due(self) -> None:
        """Check for a cancellation. If the slice is used up, also let other tasks run, and then start a new slice."""
        if self._items_left and self._loop.clock() < self._ends:
            self._items_left -= 1
            await self._loop.checkpoint_if_cancelled()
            return

        ends = self._ends
        self._items_left = 0
        await self._loop.checkpoint()

        # Another stream may have started the next slice meanwhile.
        if not self._items_left and ends == self._ends:
            self._ends = self._loop.clock() + DURATION
            self._items_left = MAX_ITEMS
