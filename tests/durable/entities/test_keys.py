"""Nested calls (E2) and calls with an idempotency key (E3) take effect once."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Literal
from uuid import UUID, uuid4

import anyio
import pydantic
import pytest

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem, Entity
from casty_trio.actors import Env
from casty_trio.errors import ActorFailedError, KeyReusedError, RequestRefusedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, TestSystem, simulate
from tests.helpers.internals import entity_home

pytestmark = pytest.mark.anyio

NAMES, PORT = ("n1", "n2", "n3"), 25520


@dataclass
class Count:
    value: int = 0


class TooManyError(ApplicationError):
    pass


@dataclass
class Script:
    """The things that happen to orders in a test.

    Attributes:
        interruptions: the next runs of `Order.place` await one each, after their nested calls.
        amounts: the next runs reserve one each instead of their argument.
        results: the result of the nested call in each run.
    """

    interruptions: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    amounts: list[int] = field(default_factory=list)
    results: list[int] = field(default_factory=list)


async def fail() -> None:
    raise ConnectionError("the payment service is down")


class Stock(Entity[Count]):
    async def reserve(self, amount: int) -> int:
        if self.state.value + amount > 100:
            raise TooManyError(self.state.value)
        self.state.value += amount
        return self.state.value

    async def reserved(self) -> int:
        return self.state.value

    async def clear(self) -> None:
        self.ctx.delete()


class NewerStock(Entity[Count], name="Stock"):
    """The class of a caller that does not fit the served one."""

    async def reserve(self, amount: int, colour: str) -> int:
        return amount


class Order(Entity[Count]):
    def __init__(self, script: Script) -> None:
        self.script = script

    async def place(self, item: str, amount: int, key: str | None = None) -> int:
        amount = self.script.amounts.pop(0) if self.script.amounts else amount
        try:
            result = await self.ctx.entity(Stock, item, idempotency_key=key).reserve(amount)
        except TooManyError:
            result = -1
        self.script.results.append(result)
        if self.script.interruptions:
            await self.script.interruptions.pop(0)()
        self.state.value += 1
        return result

    async def place_twice(self) -> list[int]:
        results = [await self.ctx.entity(Stock, "tea").reserve(1) for _ in range(2)]
        if self.script.interruptions:
            await self.script.interruptions.pop(0)()
        return results

    async def place_through_another(self, item: str, amount: int) -> int:
        return await self.ctx.entity(Order, "another").place(item, amount)

    async def place_later(self, how: str, item: str, key: str | None = None) -> None:
        if how == "timer":
            self.ctx.schedule("place", 1, self.place, item, 5, key)
        elif how == "tell":
            self.ctx.tell(self.place, item, 5, key)
        else:
            self.ctx.tell(self.place_through_another, item, 5)

    async def placed(self) -> int:
        return self.state.value


@pytest.fixture
def script() -> Script:
    return Script()


@pytest.fixture
async def system(script: Script, autojump_clock: object) -> AsyncIterator[TestSystem]:
    async with TestSystem() as running:
        running.serve(Stock)
        running.serve(Order, script)
        yield running


# --- Idempotency keys -------------------------------------------------------------------------------------------------


async def test_call_with_a_key_gets_the_first_result_for_a_day(system: TestSystem) -> None:
    """E3."""
    tea = system.entity(Stock, "tea", idempotency_key="a")
    assert await tea.reserve(5) == 5
    await system.restart_entities()
    await system.advance(timedelta(days=1))
    assert await tea.reserve(amount=5) == 5
    await system.advance(timedelta(minutes=11))
    assert await tea.reserve(5) == 10


class Purchase(pydantic.BaseModel):
    item: str
    id: UUID = pydantic.Field(default_factory=uuid4)


class Buyer(Entity[int]):
    async def place(self, purchase: Purchase) -> UUID:
        self.state += 1
        return purchase.id


async def test_repeated_request_gets_the_first_result_although_its_model_fills_in_a_field(system: TestSystem) -> None:
    """E3."""
    system.serve(Buyer)
    buyer = system.entity(Buyer, "ann", idempotency_key="a")
    assert await buyer.place(Purchase(item="tea")) == await buyer.place(Purchase(item="tea"))
    with pytest.raises(KeyReusedError):
        await buyer.place(Purchase(item="tea", id=uuid4()))


async def test_argument_that_equals_its_default_is_the_same_request(system: TestSystem) -> None:
    order = system.entity(Order, "1", idempotency_key="a")
    assert await order.place("tea", 5) == await order.place("tea", 5, key=None)


async def test_key_with_other_arguments_raises(system: TestSystem) -> None:
    """E3."""
    tea = system.entity(Stock, "tea", idempotency_key="a")
    await tea.reserve(5)
    with pytest.raises(KeyReusedError, match="use a new key"):
        await tea.reserve(6)
    assert await tea.reserved() == 5  # keys count for each method


async def test_call_with_a_key_gets_the_first_application_error(system: TestSystem) -> None:
    """E3."""
    tea = system.entity(Stock, "tea")
    await tea.reserve(100)
    for _ in range(2):
        with pytest.raises(TooManyError, match="100"):
            await system.entity(Stock, "tea", idempotency_key="a").reserve(5)
        await tea.clear()


async def test_key_outlives_the_deletion_of_its_entity(system: TestSystem) -> None:
    """E3, D14."""
    keyed, tea = system.entity(Stock, "tea", idempotency_key="a"), system.entity(Stock, "tea")
    await keyed.reserve(5)
    await tea.clear()
    await system.advance(timedelta(hours=12))
    assert (await keyed.reserve(5), await tea.reserved()) == (5, 0)


async def test_invalid_call_does_not_use_up_its_key(system: TestSystem) -> None:
    with pytest.raises(RequestRefusedError, match="colour"):
        await system.entity(NewerStock, "tea", idempotency_key="a").reserve(5, "green")
    assert await system.entity(Stock, "tea", idempotency_key="a").reserve(5) == 5


async def test_caller_that_has_timed_out_gets_the_result_with_its_key(system: TestSystem, script: Script) -> None:
    """E3: the method ends when nobody waits for it."""
    script.interruptions = [partial(anyio.sleep, 10)]
    with pytest.raises(TimeoutError):
        await system.entity(Order, "1", idempotency_key="a", call_timeout=1).place("tea", 5)
    assert await system.entity(Order, "1", idempotency_key="a").place("tea", 5) == 5
    assert script.results == [5]


# --- Nested calls -----------------------------------------------------------------------------------------------------


async def test_nested_calls_of_different_calls_all_take_effect(system: TestSystem) -> None:
    order = system.entity(Order, "1")
    assert [await order.place_twice() for _ in range(2)] == [[1, 2], [3, 4]]


async def test_nested_call_of_a_keyed_call_takes_effect_once_for_a_day(system: TestSystem, script: Script) -> None:
    """E2."""
    order, script.interruptions = system.entity(Order, "1", idempotency_key="a"), [fail]
    with pytest.raises(ActorFailedError):
        await order.place_twice()
    await system.advance(timedelta(hours=23))
    assert await order.place_twice() == [1, 2]


@pytest.mark.parametrize("how", ["tell", "timer"])
async def test_nested_call_of_a_tell_or_timer_takes_effect_once(system: TestSystem, script: Script, how: str) -> None:
    """E2."""
    script.interruptions = [fail, fail]
    await system.entity(Order, "1").place_later(how, "tea")
    await system.advance(10)
    assert script.results == [5, 5, 5]


@pytest.mark.parametrize(("how", "key"), [("tell", None), ("timer", None), ("tell", "a"), ("through another", None)])
async def test_nested_calls_of_a_message_that_was_set_aside_for_days_take_effect_once(
    system: TestSystem, script: Script, how: str, key: str | None
) -> None:
    """E2."""
    script.interruptions = [fail] * 20
    await system.entity(Order, "1").place_later(how, "tea", key)
    await system.advance(timedelta(days=10))
    [message] = await system.store.set_aside(0, 10)
    await system.store.resolve(message.position, retry=True)
    await system.advance(10)
    assert script.results == [5] * 21


async def test_nested_call_with_other_arguments_in_the_second_run_raises(system: TestSystem, script: Script) -> None:
    """E2."""
    order = system.entity(Order, "1", idempotency_key="a")
    script.interruptions, script.amounts = [fail], [1, 2]
    for reason in ("payment service", "KeyReusedError.*when the calling method ran before"):
        with pytest.raises(ActorFailedError, match=reason):
            await order.place("tea", 5)
    assert await system.entity(Stock, "tea").reserved() == 1


async def place_once(caller: ClusteredActorSystem | ClusterClient, how: str, item: str) -> None:
    if how in ("tell", "timer"):
        await caller.entity(Order, "1", call_timeout=60).place_later(how, item)
        await anyio.sleep(20)
    else:
        order = caller.entity(Order, "1", call_timeout=60, idempotency_key="a" if how == "key" else None)
        assert await order.place(item, 5) == 5
    assert (await caller.entity(Order, "1").placed(), await caller.entity(Stock, item).reserved()) == (1, 5)


async def run_client(contact: str, item: str, env: Env, name: str) -> None:
    async with ClusterClient(contact_points=[(contact, PORT)], system_name="shop", env=env) as client:
        await place_once(client, "ask", item)


@pytest.mark.parametrize("place", ["same node", "other node"])
@pytest.mark.parametrize("how", ["ask", "client", "key", "tell", "timer"])
def test_nested_call_takes_effect_once_if_the_node_crashes_before_the_outer_commit(
    how: str, place: Literal["same node", "other node"]
) -> None:
    """E2."""
    store, script, nodes = MemoryStore(), Script(), dict[str, ClusteredActorSystem]()

    async def run_node(env: Env, name: str) -> None:
        seeds = [(each, PORT) for each in NAMES]
        async with ClusteredActorSystem(
            "shop", name, PORT, name, seed_nodes=seeds, insecure=True, env=env, store=store
        ) as node:
            node.serve(Stock)
            node.serve(Order, script)
            nodes[name] = node
            await anyio.sleep_forever()

    def home(kind: str, entity_id: str) -> str:
        member = entity_home(nodes["n1"], kind, entity_id)
        assert member is not None
        return member.node_id

    async def scenario(sim: Simulation) -> None:
        async def crash() -> None:
            sim.host(owner).crash()
            await anyio.sleep_forever()

        async with anyio.create_task_group() as nursery:
            for name in NAMES:
                nursery.start_soon(sim.host(name).run, run_node)
            await anyio.sleep(5)
            await nodes["n1"].entity(Order, "1").placed()
            owner, script.interruptions = home("Order", "1"), [crash]
            item = next(item for item in map(str, range(99)) if (home("Stock", item) == owner) == (place == "same node"))
            other = next(name for name in NAMES if name != owner)
            if how == "client":
                await sim.host("client").run(partial(run_client, other, item))
            else:
                await place_once(nodes[other], how, item)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
    assert script.results == [5, 5]
