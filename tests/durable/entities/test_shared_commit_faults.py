"""Calls that have run ahead of the store, when an earlier change is refused, is lost, or is large."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal

import anyio
import pytest

from casty_trio import ApplicationError, Entity
from casty_trio._stores.records import StateClaim, StateCommit
from casty_trio.errors import CastyError
from casty_trio.testing import TestSystem, wait_all_tasks_blocked
from tests.durable.engine.accounts import FaultyStore
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

FORBIDDEN = "forbidden"
MEGABYTE = 1024 * 1024


class ClosedError(ApplicationError):
    pass


@dataclass
class Takings:
    total: int = 0
    closed_for: str = ""


@dataclass
class Paid:
    amount: int
    receipt: bytes = b""


class Till(Entity[Takings], pipelined=True):
    async def pay(self, amount: int) -> int:
        if self.state.closed_for:
            raise ClosedError
        self.state.total += amount
        self.ctx.emit(Paid(amount))
        return self.state.total

    async def pay_or_fail(self, amount: int) -> int:
        if self.state.closed_for:
            raise ValueError("it is closed")
        self.state.total += amount
        return self.state.total

    async def close(self, reason: str) -> None:
        self.state.closed_for = reason

    async def close_in_turn(self, reason: str) -> None:
        self.ctx.tell(self.close, reason)
        self.ctx.tell(self.pay, 5)

    async def forward(self, amount: int) -> int:
        self.state.total -= amount
        return await self.ctx.entity(Till, "other").pay(amount)

    async def scan(self) -> None:
        self.ctx.emit(Paid(0, bytes(MEGABYTE)))

    async def reset(self) -> None:
        self.ctx.delete()

    async def total(self) -> int:
        return self.state.total

    async def payments(self) -> list[int]:
        return [paid.amount async for _, paid in self.ctx.history(Paid)]


class StrictStore(FaultyStore):
    """Refuses a state with the word `FORBIDDEN`, and notes the size of its largest commit."""

    largest = 0

    def is_refusal(self, error: Exception) -> bool:
        return isinstance(error, ValueError)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        if any(FORBIDDEN.encode() in (commit.state or b"") for commit in commits):
            raise ValueError("a constraint is violated")
        self.largest = max(self.largest, sum(len(event) for commit in commits for event in commit.events))
        return await super().commit(commits)


class Shop:
    """A node whose till has taken 1."""

    def __init__(self, system: TestSystem, store: StrictStore) -> None:
        self.system, self.store = system, store
        self.till = system.entity(Till, "main")

    def with_key(self, key: str) -> Till:
        return self.system.entity(Till, "main", idempotency_key=key)

    async def call_together(self, *calls: Callable[[], Awaitable[object]], is_taken_over: bool = False) -> list[object]:
        """Make calls in order while commits hang, and return their results. Another owner may claim the till meanwhile."""
        results: list[object] = [None] * len(calls)

        async def make(place: int) -> None:
            try:
                results[place] = await calls[place]()
            except (CastyError, ApplicationError) as error:
                results[place] = type(error).__name__

        self.store.open_gate = anyio.Event()
        async with anyio.create_task_group() as tasks:
            for place in range(len(calls)):
                tasks.start_soon(make, place)
                await wait_all_tasks_blocked()
            if is_taken_over:
                await self.store.claim([StateClaim("Till", "main", 7)])
            self.store.open_gate.set()
        return results


@asynccontextmanager
async def open_shop() -> AsyncGenerator[Shop]:
    async with TestSystem(store=(store := StrictStore())) as system:
        system.serve(Till)
        shop = Shop(system, store)
        await shop.till.pay(1)
        yield shop


async def test_tell_is_not_set_aside_because_of_a_change_that_the_store_refuses() -> None:
    """E1: the payment has met a closed till, which was never stored."""
    async with open_shop() as shop:
        await shop.till.close_in_turn(FORBIDDEN)
        await anyio.sleep(10)
        assert (await shop.till.total(), len(await shop.store.set_aside(0, 10))) == (6, 1)


@pytest.mark.parametrize("name", ["pay", "pay_or_fail"])
async def test_error_that_follows_from_a_refused_change_does_not_reach_the_caller(name: str) -> None:
    """E1."""
    async with open_shop() as shop, anyio.create_task_group() as tasks:
        tasks.start_soon(shop.call_together, partial(shop.till.close, FORBIDDEN))
        await wait_all_tasks_blocked()
        with pytest.raises(CastyError, match="the store refuses"):
            await getattr(shop.till, name)(5)


async def test_refused_change_rolls_back_no_earlier_method_of_its_commit() -> None:
    """D4."""
    async with open_shop() as shop:
        pay = partial(shop.till.pay, 1)
        assert await shop.call_together(pay, pay, pay, partial(shop.till.close, FORBIDDEN)) == [2, 3, 4, "ActorFailedError"]
        assert await shop.till.payments() == [1, 1, 1, 1]


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_shared_commit_with_a_lost_connection_takes_effect_once(moment: Literal["before", "after"]) -> None:
    """D4."""
    async with open_shop() as shop:
        shop.store.failures = [moment, moment]
        assert await shop.call_together(*(partial(shop.till.pay, amount) for amount in (2, 3, 4))) == [3, 6, 10]
        assert await shop.till.payments() == [1, 2, 3, 4]


async def test_nested_call_takes_effect_once_if_an_earlier_change_is_lost() -> None:
    """E2."""
    async with open_shop() as shop:
        calls = partial(shop.till.pay, 10), partial(shop.till.forward, 5)
        await shop.call_together(*calls, is_taken_over=True)
        assert (await shop.till.total(), await shop.system.entity(Till, "other").total()) == (6, 5)


async def test_key_with_other_arguments_is_refused_among_waiting_calls() -> None:
    """E3."""
    async with open_shop() as shop:
        calls = (partial(shop.with_key(key).pay, amount) for key, amount in zip("abcbb", (1, 1, 1, 2, 1), strict=True))
        results = await shop.call_together(partial(shop.till.pay, 1), *calls)
        assert (results, await shop.till.total()) == ([2, 3, 4, 5, "KeyReusedError", 4], 5)


async def test_key_takes_effect_once_if_a_new_owner_gets_the_waiting_calls() -> None:
    """E3."""
    async with open_shop() as shop:
        calls = (partial(shop.with_key(key).pay, 1) for key in "abcbb")
        results = await shop.call_together(partial(shop.till.pay, 1), *calls, is_taken_over=True)
        assert (results[2], await shop.till.total()) == (results[4], 5)


async def test_deletion_erases_only_the_events_of_earlier_methods() -> None:
    async with open_shop() as shop:
        pay = shop.till.pay
        results = await shop.call_together(partial(pay, 2), partial(pay, 3), shop.till.reset, partial(pay, 4))
        assert (results, await shop.till.payments()) == ([3, 6, None, 4], [4])


async def test_history_in_a_pipelined_method_has_the_events_of_all_earlier_methods() -> None:
    async with open_shop() as shop:
        assert await shop.call_together(partial(shop.till.pay, 2), shop.till.payments) == [3, [1, 2]]


async def test_large_changes_are_spread_over_several_commits() -> None:
    """A database refuses a statement that is too large, or gives it up after its time limit."""
    async with open_shop() as shop:
        assert await shop.call_together(*[shop.till.scan] * 40) == [None] * 40
        assert shop.store.largest < 20 * MEGABYTE
