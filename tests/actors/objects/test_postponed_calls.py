"""L25: calls that wait for a condition, with the connection pool of the guide."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import wraps
from typing import final
from uuid import UUID, uuid4

import anyio
import pytest
from hypothesis import given, strategies
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, OneForOneStrategy, System
from casty_trio.errors import ActorFailedError, MailboxFullError
from casty_trio.settings import ActorSettings
from casty_trio.testing import virtual_time

pytestmark = pytest.mark.anyio


class Connections(Actor):
    def __init__(self, *connections: str) -> None:
        self._free = list(connections)
        self._lent: dict[UUID, str] = {}

    async def acquire(self, ticket: UUID, check: float = 0) -> str:
        self.ctx.postpone_until(lambda: self._free)
        await anyio.sleep(check)
        self._lent[ticket] = self._free.pop()
        return self._lent[ticket]

    async def release(self, ticket: UUID) -> None:
        if ticket in self._lent:
            self._free.append(self._lent.pop(ticket))

    async def free(self) -> int:
        return len(self._free)


@asynccontextmanager
async def connection(system: System, pool: Connections, check: float = 0) -> AsyncIterator[str]:
    ticket = uuid4()
    try:
        yield await pool.acquire(ticket, check)
    finally:
        system.tell(pool.release, ticket)


async def test_900_waiting_callers_are_served_in_order(autojump_clock: MockClock) -> None:
    """L25."""
    served: list[int] = []

    async def use(number: int) -> None:
        async with connection(system, pool):
            served.append(number)

    async with ActorSystem() as system:
        pool = await system.start(Connections, "a")
        async with anyio.create_task_group() as group, connection(system, pool):
            for number in range(900):
                group.start_soon(use, number)
                await anyio.sleep(0.001)
    assert served == list(range(900))


TIMES = strategies.integers(0, 6)


@given(strategies.lists(strategies.tuples(TIMES, TIMES, TIMES, TIMES), min_size=1, max_size=12), strategies.booleans())
def test_no_connection_is_lost_whenever_callers_are_cancelled(
    loop_name: str, callers: list[tuple[int, int, int, int]], is_native: bool
) -> None:
    """L25: the whole seconds make cancellations coincide with replies. On asyncio, they may come from its own timeout."""

    async def use(system: ActorSystem, pool: Connections, start: int, check: int, hold: int, patience: int) -> None:
        await anyio.sleep(start)
        async with AsyncExitStack() as stack:
            stack.enter_context(suppress(TimeoutError))
            if is_native and loop_name == "asyncio":
                await stack.enter_async_context(asyncio.timeout(patience))
            else:
                stack.enter_context(anyio.move_on_after(patience))
            async with connection(system, pool, check):
                await anyio.sleep(hold)

    async def main() -> None:
        async with ActorSystem() as system:
            pool = await system.start(Connections, "a", "b")
            async with anyio.create_task_group() as group:
                for caller in callers:
                    group.start_soon(use, system, pool, *caller)
            assert await pool.free() == 2

    backend, options = virtual_time(loop_name, MockClock(autojump_threshold=0))
    anyio.run(main, backend=backend, backend_options=options)


class Gate(Actor):
    def __init__(self, log: list[str]) -> None:
        self.log = log
        self.open: set[str] = set()

    async def wait(self, name: str, door: str) -> None:
        self.ctx.postpone_until(lambda: door in self.open)
        self.log.append(name)

    async def unlock(self, door: str) -> None:
        self.open.add(door)

    async def wait_indirectly(self) -> None:
        await self.wait("ann", "front")

    async def crash(self) -> None:
        raise KeyError


async def test_call_is_not_blocked_by_an_earlier_one_with_another_condition() -> None:
    """L25."""
    log: list[str] = []
    async with ActorSystem() as system:
        gate = await system.start(Gate, log)
        for name, door in [("ann", "front"), ("bob", "back"), ("cem", "back")]:
            system.tell(gate.wait, name, door)
        system.tell(gate.unlock, "back")
        await gate.wait("dan", "back")
        assert log == ["bob", "cem", "dan"]
        await gate.unlock("front")


async def test_caller_that_gives_up_after_its_wake_up_blocks_no_other(autojump_clock: MockClock) -> None:
    log: list[str] = []
    scope = anyio.CancelScope()

    class Cancelling(Gate):
        async def unlock(self, door: str) -> None:
            await super().unlock(door)
            self.ctx.start_soon(self._cancel)

        async def _cancel(self) -> None:
            scope.cancel()

    async def wait() -> None:
        with scope:
            await gate.wait("ann", "front")

    async with ActorSystem(settings=ActorSettings(batch=1)) as system, anyio.create_task_group() as group:
        gate = await system.start(Cancelling, log)
        group.start_soon(wait)
        await anyio.sleep(1)
        system.tell(gate.wait, "bob", "front")
        await gate.unlock("front")
        await anyio.sleep(1)
        assert log[-1:] == ["bob"]


async def test_postponed_call_survives_a_restart() -> None:
    log: list[str] = []
    async with ActorSystem() as system:
        gate = await system.start(Gate, log, strategy=OneForOneStrategy())
        system.tell(gate.wait, "ann", "front")
        system.tell(gate.crash)
        await gate.unlock("front")
    assert log == ["ann"]


async def test_too_many_postponed_calls_fail_only_the_last() -> None:
    async with ActorSystem(settings=ActorSettings(stash_capacity=1)) as system:
        gate = await system.start(Gate, list[str]())
        system.tell(gate.wait, "ann", "front")
        with pytest.raises(MailboxFullError, match="stash_capacity"):
            await gate.wait("bob", "front")
        await gate.unlock("front")


async def test_method_that_another_one_awaits_cannot_postpone() -> None:
    """The outer method would run again."""
    async with ActorSystem() as system:
        with pytest.raises(ActorFailedError, match="wait cannot use postpone_until"):
            await (await system.start(Gate, list[str]())).wait_indirectly()


async def test_override_cannot_postpone_through_its_base_class() -> None:
    """L25: it would repeat what it has done before."""

    class Billed(Gate):
        async def wait(self, name: str, door: str) -> None:
            self.log.append("billed")
            await super().wait(name, door)

    async with ActorSystem() as system:
        gate = await system.start(Billed, list[str]())
        with pytest.raises(ActorFailedError, match=r"Gate\.wait cannot use postpone_until"):
            await gate.wait("ann", "front")


@pytest.mark.parametrize("is_open", [False, True])
async def test_method_cannot_postpone_after_another_statement(is_open: bool) -> None:
    """L25: that statement would run twice. The error comes in the first call, even if that need not wait."""

    class Billed(Gate):
        async def wait(self, name: str, door: str) -> None:
            self.log.append("billed")
            self.ctx.postpone_until(lambda: is_open)

    async with ActorSystem() as system:
        gate = await system.start(Billed, list[str]())
        with anyio.fail_after(2), pytest.raises(ActorFailedError, match="make it the first statement"):
            await gate.wait("ann", "front")


async def test_first_statement_may_follow_a_decorator_and_a_docstring_and_have_several_lines() -> None:
    class Documented(Gate):
        @final
        async def wait(
            self,
            name: str,
            door: str = "front",
        ) -> None:
            """Wait at a door."""
            # A comment is no statement.
            self.ctx.postpone_until(
                lambda: door in self.open,
            )
            self.log.append(name)

    log: list[str] = []
    async with ActorSystem() as system:
        gate = await system.start(Documented, log)
        system.tell(gate.wait, "ann")
        await gate.unlock("front")
    assert log == ["ann"]


async def test_method_inside_the_task_group_of_a_decorator_can_be_postponed() -> None:
    class Grouped(Gate):
        @wraps(Gate.wait)
        async def wait(self, name: str, door: str) -> None:
            async with anyio.create_task_group():
                await Gate.wait(self, name, door)

    log: list[str] = []
    async with ActorSystem() as system:
        gate = await system.start(Grouped, log)
        system.tell(gate.wait, "ann", "front")
        await gate.unlock("front")
    assert log == ["ann"]
