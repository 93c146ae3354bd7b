"""After a failure, the next attempt of a method neither doubles an effect nor builds on what is out of date (E2)."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import anyio
import pytest

from casty_trio import ApplicationError, Entity
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio, only_on_asyncio

pytestmark = pytest.mark.anyio

Script: TypeAlias = Callable[["Order"], Awaitable[object]]


class EmptyError(ApplicationError):
    pass


@dataclass
class World:
    """The things outside the store.

    Attributes:
        script: the body of `Order.run`.
        is_down: whether `Order.use_service` fails.
        requests: the requests that `Stock.request` has sent.
    """

    script: Script | None = None
    is_down: bool = True
    requests: list[str] = field(default_factory=list)


class Stock(Entity[int]):
    def __init__(self, world: World) -> None:
        self.world = world

    async def add(self, amount: int) -> int:
        self.state += amount
        return self.state

    async def take(self) -> int:
        if not self.state:
            raise EmptyError
        return await self.add(-1)

    async def count(self) -> int:
        return self.state

    async def count_of(self, item: str) -> int:
        return await self.ctx.entity(Stock, item).count()

    async def charge_and_take(self) -> int:
        await self.ctx.entity(Stock, "card").add(1)
        return await self.take()

    async def request(self) -> None:
        await anyio.sleep(0.1)
        self.world.requests.append("awaited")

    async def request_with_key(self) -> None:
        self.world.requests.append(self.ctx.call_id)


class Order(Entity[None], timeout=5):
    def __init__(self, world: World) -> None:
        self.world = world

    async def run(self) -> Any:
        assert self.world.script is not None
        return await self.world.script(self)

    async def run_later(self) -> None:
        self.ctx.tell(self.run)

    def _stock(self, item: str) -> Stock:
        return self.ctx.entity(Stock, item)

    def _use_service(self) -> None:
        if self.world.is_down:
            raise ConnectionError("the service is down")


class Shop:
    def __init__(self, system: TestSystem, world: World) -> None:
        self.system, self.world = system, world
        self.tea, self.card = system.entity(Stock, "tea"), system.entity(Stock, "card")
        self.order = system.entity(Order, "1", idempotency_key="a")

    async def fail(self, script: Script) -> None:
        """Let the first attempt fail. The service is back afterwards."""
        self.world.script, self.world.is_down = script, True
        with pytest.raises(ActorFailedError):
            await self.order.run()
        self.world.is_down = False


@pytest.fixture
async def shop(autojump_clock: object) -> AsyncIterator[Shop]:
    async with TestSystem() as system:
        system.serve(Stock, world := World())
        system.serve(Order, world)
        yield Shop(system, world)


def then_service(*calls: Script) -> Script:
    """A script that makes some calls, uses the service, and returns the results. A refusal counts as "empty"."""

    async def script(self: Order) -> list[object]:
        results: list[object] = []
        for call in calls:
            try:
                results.append(await call(self))
            except EmptyError:
                results.append("empty")
        self._use_service()
        return results

    return script


async def count(self: Order) -> int:
    return await self._stock("tea").count()


async def count_through_another(self: Order) -> int:
    return await self._stock("shelf").count_of("tea")


async def take(self: Order) -> int:
    return await self._stock("tea").take()


async def charge(self: Order) -> int:
    return await self._stock("card").add(1)


# --- Reads and refusals -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("call", "result"), [(count, 5), (count_through_another, 5), (take, 4)])
async def test_read_or_refusal_that_no_effect_has_followed_is_asked_again(shop: Shop, call: Script, result: int) -> None:
    """E2."""
    await shop.fail(then_service(charge, call))
    await shop.tea.add(5)
    assert (await shop.order.run(), await shop.card.count()) == ([1, result], 1)


@pytest.mark.parametrize(("call", "result"), [(count, 0), (take, "empty")])
async def test_read_or_refusal_that_an_effect_has_followed_is_replayed(shop: Shop, call: Script, result: object) -> None:
    """E2, E10."""
    await shop.fail(then_service(call, charge))
    await shop.tea.add(5)
    assert await shop.order.run() == [result, 1]


async def test_read_stays_replayed_after_an_attempt_that_has_failed_before_its_effect(shop: Shop) -> None:
    await shop.fail(then_service(count, charge))
    await shop.fail(then_service(count))
    await shop.tea.add(5)
    shop.world.script = then_service(count, charge)
    assert await shop.order.run() == [0, 1]


async def test_refusal_that_is_asked_again_does_not_double_its_own_nested_effect(shop: Shop) -> None:
    await shop.fail(then_service(lambda self: self._stock("tea").charge_and_take()))
    await shop.tea.add(5)
    assert (await shop.order.run(), await shop.card.count()) == ([4], 1)


async def test_message_that_a_refusal_has_set_aside_succeeds_when_it_is_sent_again(shop: Shop) -> None:
    shop.world.script = take
    await shop.order.run_later()
    await shop.system.settle()
    await shop.tea.add(5)
    [message] = await shop.system.store.set_aside(0, 10)
    await shop.system.store.resolve(message.position, retry=True)
    await shop.system.advance(10)
    assert await shop.tea.count() == 4


@pytest.mark.parametrize("method", ["request", "request_with_key"])
async def test_method_that_may_have_called_another_service_is_no_read(shop: Shop, method: str) -> None:
    await shop.fail(then_service(lambda self: getattr(self._stock("bank"), method)()))
    await shop.order.run()
    assert len(shop.world.requests) == 1


# --- Clean-up ---------------------------------------------------------------------------------------------------------


async def take_and_give_back(self: Order) -> None:
    await take(self)
    try:
        self._use_service()
    except ConnectionError:
        await self._stock("tea").add(1)
        raise


async def take_with_undo(self: Order) -> None:
    tea = self._stock("tea")
    await tea.take()
    self.ctx.undo_on_rollback(tea.take, tea.add, 1)


async def test_undone_call_is_made_again_and_others_are_not(shop: Shop) -> None:
    """E2."""
    await shop.tea.add(2)
    for _ in range(3):
        await shop.fail(then_service(charge, take, take_with_undo))
        assert await shop.tea.count() == 1
    await shop.order.run()
    assert (await shop.tea.count(), await shop.card.count()) == (0, 1)


@long_on_asyncio
@pytest.mark.parametrize("ending", ["refusal", "time limit"])
@pytest.mark.parametrize("how", ["run", "run_later"])
async def test_call_is_undone_however_its_method_is_rolled_back(shop: Shop, ending: str, how: str) -> None:
    async def script(self: Order) -> None:
        await take_with_undo(self)
        await anyio.sleep(60 if ending == "time limit" else 0)
        raise ApplicationError

    await shop.tea.add(1)
    shop.world.script = script
    with suppress(ApplicationError, ActorFailedError):
        await getattr(shop.system.entity(Order, "1"), how)()
    await anyio.sleep(5.5)
    assert await shop.tea.count() == 1


async def test_tell_on_rollback_is_sent_only_for_the_attempt_that_fails(shop: Shop) -> None:
    async def note_failure(self: Order) -> None:
        self.ctx.tell_on_rollback(self._stock("failures").add, 1)

    await shop.fail(then_service(charge, note_failure))
    await shop.order.run()
    assert (await shop.card.count(), await shop.system.entity(Stock, "failures").count()) == (1, 1)


async def test_retry_fails_with_the_remedy_if_the_clean_up_may_have_undone_a_call(shop: Shop) -> None:
    """E2."""
    await shop.tea.add(1)
    await shop.fail(take_and_give_back)
    with pytest.raises(ActorFailedError, match=r"Stock/tea\.add while it cleaned up.*Stock/tea\.take.*undo_on_rollback"):
        await shop.order.run()


async def test_tell_whose_retry_is_unsafe_is_set_aside_without_further_attempts(shop: Shop) -> None:
    await shop.tea.add(1)
    shop.world.script = take_and_give_back
    await shop.order.run_later()
    await shop.system.advance(10)
    assert len(await shop.system.store.set_aside(0, 10)) == 1


async def test_method_cannot_swallow_the_error_of_an_unsafe_retry(shop: Shop) -> None:
    async def swallow(self: Order) -> None:
        try:
            await take(self)
        except Exception as error:
            raise ApplicationError from error

    await shop.tea.add(1)
    await shop.fail(take_and_give_back)
    shop.world.script = swallow
    with pytest.raises(ActorFailedError, match="UnsafeRetryError"):
        await shop.order.run()


async def test_retry_fails_if_it_leaves_out_a_call_that_has_followed_a_replayed_one(shop: Shop) -> None:
    """E2, E10."""

    async def give_back_without_an_exception(self: Order) -> None:
        await take(self)
        if self.world.is_down:
            await self._stock("returns").add(1)
            raise ConnectionError

    await shop.tea.add(1)
    await shop.fail(give_back_without_an_exception)
    with pytest.raises(ActorFailedError, match=r"Stock/returns\.add, and this one has called Stock/tea\.take without it"):
        await shop.order.run()


async def test_clean_up_that_follows_no_effect_happens_once_and_blocks_no_retry(shop: Shop) -> None:
    async def remind(self: Order) -> int:
        try:
            return await take(self)
        except EmptyError as error:
            await self._stock("reminders").add(1)
            raise ConnectionError from error

    for _ in range(2):
        await shop.fail(remind)
    await shop.tea.add(5)
    assert (await shop.order.run(), await shop.system.entity(Stock, "reminders").count()) == (4, 1)


async def test_fallback_after_a_refusal_is_no_clean_up(shop: Shop) -> None:
    async def take_or_order(self: Order) -> int:
        try:
            return await take(self)
        except EmptyError:
            return await self._stock("orders").add(1)

    await shop.fail(then_service(charge, take_or_order))
    assert await shop.order.run() == [1, 1]


@only_on_asyncio
async def test_clean_up_after_the_time_limit_counts_too(shop: Shop) -> None:
    async def hang(self: Order) -> None:
        await take(self)
        try:
            await anyio.sleep(60 * self.world.is_down)
        finally:
            await self._stock("tea").add(1)

    await shop.tea.add(1)
    await shop.fail(hang)
    with pytest.raises(ActorFailedError, match="UnsafeRetryError"):
        await shop.order.run()


async def test_record_of_a_failed_attempt_survives_a_restart(autojump_clock: object) -> None:
    world = World()
    async with TestSystem() as first:
        first.serve(Stock, world)
        first.serve(Order, world)
        await Shop(first, world).tea.add(1)
        await Shop(first, world).fail(then_service(take_with_undo))
    async with TestSystem(store=first.store) as second:
        second.serve(Stock, world)
        second.serve(Order, world)
        await Shop(second, world).order.run()
        assert await Shop(second, world).tea.count() == 0


async def test_undo_needs_a_call_that_has_returned(shop: Shop) -> None:
    async def undo_too_early(self: Order) -> None:
        self.ctx.undo_on_rollback(self._stock("tea").take, self._stock("tea").add, 1)

    shop.world.script = undo_too_early
    with pytest.raises(ActorFailedError, match="is left to undo"):
        await shop.order.run()
    assert await shop.tea.count() == 0


# --- Other calls than before ------------------------------------------------------------------------------------------


async def test_retry_does_not_charge_a_second_card(shop: Shop) -> None:
    """E2, E10."""
    await shop.fail(then_service(charge))
    shop.world.script = lambda self: self._stock("new card").add(1)
    with pytest.raises(ActorFailedError, match=r"Stock/card\.add, and this one would call Stock/new card\.add instead"):
        await shop.order.run()
    assert await shop.system.entity(Stock, "new card").count() == 0


async def test_calls_of_one_method_may_come_in_another_order(shop: Shop) -> None:
    def add(amount: int) -> Script:
        return lambda self: self._stock("tea").add(amount)

    await shop.fail(then_service(add(1), add(10), add(1)))
    shop.world.script = then_service(add(10), add(1), add(1), add(100))
    assert await shop.order.run() == [11, 1, 12, 112]
