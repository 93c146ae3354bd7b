"""L16: a mailbox, on either event loop, gives the same results as a memory channel of Trio."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Any, TypeAlias

import anyio
import pytest
import trio
from anyio.from_thread import start_blocking_portal
from anyio.lowlevel import checkpoint
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from casty_trio.actors import open_mailbox

ERRORS = (trio.WouldBlock, trio.EndOfChannel, trio.ClosedResourceError, trio.BrokenResourceError)
STATISTICS = (
    "current_buffer_used",
    "max_buffer_size",
    "open_send_channels",
    "open_receive_channels",
    "tasks_waiting_send",
    "tasks_waiting_receive",
)

Call: TypeAlias = tuple[str, str, int]
"""The method; "send" or "receive" for the side; and a number that chooses one of the clones, or one of the tasks."""

INDEXES = st.integers(0, 3)
SIDES = st.sampled_from(["send", "receive"])
USUAL_CALLS = st.tuples(st.sampled_from(["nowait", "nowait", "cancel", "clone"]), SIDES, INDEXES)
CALLS = st.one_of(USUAL_CALLS, st.tuples(st.sampled_from(["nowait", "cancel", "close"]), SIDES, INDEXES))


class Driver:
    """Operates one channel in an event loop of its own, and records the result of each operation by its number."""

    def __init__(self, stack: ExitStack, loop_name: str, sides: tuple[Any, Any]) -> None:
        self.portal = stack.enter_context(start_blocking_portal(loop_name))
        stack.callback(self.portal.call, self.portal.stop, True)
        self.sides = {"send": [sides[0]], "receive": [sides[1]]}
        self.waiting: dict[str, list[anyio.CancelScope]] = {"send": [], "receive": []}
        self.results: dict[int, object] = {}
        self.count = 0

    def side(self, name: str, index: int) -> Any:
        return self.sides[name][index % len(self.sides[name])]

    def call_all(self, calls: list[Call]) -> None:
        """Make calls without letting other tasks run between them."""
        for method, name, index in calls:
            self.count += 1
            try:
                self.results[self.count] = self.call(method, name, index)
            except ERRORS as error:
                self.results[self.count] = [isinstance(error, kind) for kind in ERRORS]

    def call(self, method: str, name: str, index: int) -> object:
        side, waiting = self.side(name, index), self.waiting[name]
        if method == "nowait":
            return side.send_nowait(self.count) if name == "send" else side.receive_nowait()
        if method == "clone":
            self.sides[name].append(side.clone())
        elif method == "close":
            side.close()
        elif waiting:
            waiting[index % len(waiting)].cancel()
        return None

    def start(self, name: str, index: int, *, is_cancelled: bool) -> None:
        self.count += 1
        side = self.side(name, index)
        operation = partial(side.send, self.count) if name == "send" else side.receive
        self.portal.start_task_soon(self.wait, self.count, operation, self.waiting[name], is_cancelled)

    async def wait(
        self, number: int, operation: Callable[[], Awaitable[object]], waiting: list[anyio.CancelScope], is_cancelled: bool
    ) -> None:
        with anyio.CancelScope() as scope:
            waiting.append(scope)
            if is_cancelled:
                scope.cancel()
            try:
                self.results[number] = await operation()
            except ERRORS as error:
                self.results[number] = [isinstance(error, kind) for kind in ERRORS]
        waiting.remove(scope)
        self.results.setdefault(number, "cancelled")

    async def state(self) -> object:
        for _ in range(8):  # until all tasks wait
            await checkpoint()
        statistics = self.sides["send"][0].statistics()
        return self.results, {name: getattr(statistics, name) for name in STATISTICS}


class TwoChannels(RuleBasedStateMachine):
    loop_name = "trio"

    def __init__(self) -> None:
        super().__init__()
        self.stack = ExitStack()
        self.drivers: list[Driver] = []

    @initialize(capacity=st.sampled_from([0, 1, 2, inf]))
    def open(self, capacity: float) -> None:
        self.drivers.append(Driver(self.stack, "trio", trio.open_memory_channel[int](capacity)))
        self.drivers.append(Driver(self.stack, self.loop_name, open_mailbox[int](capacity)))

    @rule(calls=st.lists(CALLS, min_size=1, max_size=3))
    def call(self, calls: list[Call]) -> None:
        for driver in self.drivers:
            driver.portal.call(driver.call_all, calls)

    @rule(side=SIDES, index=INDEXES, is_cancelled=st.sampled_from([False, False, False, True]))
    def start(self, side: str, index: int, is_cancelled: bool) -> None:
        for driver in self.drivers:
            driver.start(side, index, is_cancelled=is_cancelled)

    @invariant()
    def agree(self) -> None:
        expected, found = (driver.portal.call(driver.state) for driver in self.drivers)
        assert found == expected

    def teardown(self) -> None:
        self.stack.close()


@pytest.mark.parametrize("loop_name", ["trio", "asyncio"])
def test_mailbox_behaves_like_a_memory_channel(loop_name: str) -> None:
    """L16."""
    more = settings(max_examples=2 * settings().max_examples, stateful_step_count=30)
    run_state_machine_as_test(type("OnLoop", (TwoChannels,), {"loop_name": loop_name}), settings=more)
