"""`find`, and the index that it uses (E5)."""

import enum
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Literal, TypeVar, assert_type
from uuid import UUID

import anyio
import msgspec
import pytest

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem, Entity, message
from casty_trio._durable.entities.find import FindQuery
from casty_trio._stores.records import StateClaim, StateCommit
from casty_trio._stores.sqlite.database import Database
from casty_trio._stores.state_index import StatePage, StateQuery
from casty_trio.errors import (
    AskTimeoutError,
    DecodeError,
    IndexNotReadyError,
    RequestRefusedError,
    SettingsError,
    UsageError,
)
from casty_trio.stores import MemoryStore, PostgresStore, SqliteStore, StateStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio

T = TypeVar("T")


@dataclass
class OrderState:
    status: str = "new"
    customer: str | None = None
    notes: list[str] = field(default_factory=list)


class UnindexedOrder(Entity[OrderState], name="Order"):
    async def change(self, status: str, customer: str | None = None) -> None:
        self.state.status, self.state.customer = status, customer

    async def fail(self, status: str) -> None:
        self.state.status = status
        raise ApplicationError

    async def remove(self) -> None:
        self.ctx.delete()


class Order(UnindexedOrder, index=["status", "customer"]):
    async def open_orders(self) -> list[str]:
        return await ids(self.ctx.find(Order, status="open"))


async def ids(found: AsyncIterator[tuple[str, object]]) -> list[str]:
    return [entity_id async for entity_id, _ in found]


async def add_orders(system: ClusteredActorSystem) -> None:
    await system.entity(Order, "acme/2").change("open", "ann")
    await system.entity(Order, "acme/1").change("open")
    await system.entity(Order, "acme/3").change("paid", "ann")
    await system.entity(Order, "other/1").change("open", "ann")


@long_on_asyncio
@pytest.mark.parametrize("database", ["memory", "sqlite", "postgres"])
async def test_entities_are_found_by_fields_and_prefix_in_the_order_of_their_ids(database: str, tmp_path: Path) -> None:
    stores: dict[str, Callable[[], StateStore]] = {
        "memory": MemoryStore,
        "sqlite": lambda: SqliteStore(tmp_path / "shop.db"),
        "postgres": lambda: PostgresStore(new_database()),
    }
    async with ClusteredActorSystem("shop", store=stores[database]()) as system:
        system.serve(Order)
        await add_orders(system)
        found = assert_type(system.find(Order, status="paid"), AsyncIterator[tuple[str, OrderState]])
        assert [each async for each in found] == [("acme/3", OrderState("paid", "ann"))]
        assert await ids(system.find(Order)) == ["acme/1", "acme/2", "acme/3", "other/1"]
        assert await ids(system.find(Order, prefix="acme/", after="acme/1")) == ["acme/2", "acme/3"]
        assert await ids(system.find(Order, prefix="acme/", status="open")) == ["acme/1", "acme/2"]
        assert await ids(system.find(Order, status="open", customer="ann")) == ["acme/2", "other/1"]
        assert await ids(system.find(Order, customer=None)) == ["acme/1"]


async def test_find_sees_each_confirmed_change(entity_system: TestSystem) -> None:
    """E5."""
    entity_system.serve(Order)
    order = entity_system.entity(Order, "1")
    await order.change("open")
    await order.change("paid")
    with pytest.raises(ApplicationError):
        await order.fail("open")
    assert await ids(entity_system.find(Order, status="open")) == []
    assert await ids(entity_system.find(Order, status="paid")) == ["1"]
    await order.remove()
    assert await ids(entity_system.find(Order, status="paid")) == await ids(entity_system.find(Order)) == []


async def test_index_is_stored_if_the_store_fails_right_after_the_state(autojump_clock: object) -> None:
    """E5."""

    class BreakingStore(MemoryStore):
        has_failed = False

        async def _run(self, work: Callable[[Database], T]) -> T:
            result = await super()._run(work)
            is_paid = self._database.connection.execute("SELECT 1 FROM casty_entity WHERE instr(state, ?)", (b"paid",))
            if is_paid.fetchall() and not self.has_failed:
                self.has_failed = True
                raise ConnectionError
            return result

    store = BreakingStore()
    async with TestSystem(store=store) as system:
        system.serve(Order)
        await system.entity(Order, "1").change("open")
        await system.entity(Order, "1").change("paid")
        assert store.has_failed
        assert await ids(system.find(Order, status="paid")) == ["1"]


async def test_method_can_find(entity_system: TestSystem) -> None:
    entity_system.serve(Order)
    await add_orders(entity_system)
    assert await entity_system.entity(Order, "acme/1").open_orders() == ["acme/1", "acme/2", "other/1"]


@long_on_asyncio
async def test_client_reads_pages_that_fit_into_messages() -> None:
    expected, large = [f"{number:03}" for number in range(130)], "x" * 200_000
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, store=MemoryStore(), insecure=True) as system:
        system.serve(Order)
        for number, order_id in enumerate(expected):
            await system.entity(Order, order_id).change("open", large if number < 25 else None)
        assert system.address.port is not None
        async with ClusterClient([("127.0.0.1", system.address.port)], "shop") as client:
            assert await ids(client.find(Order, status="open")) == expected
            assert await anext(client.find(Order, after="020", customer=large)) == ("021", OrderState("open", large))
            with pytest.raises(RequestRefusedError):  # PostgreSQL would fail, and count as unavailable
                await client._entities.query("Order", "1", FindQuery((), "\0", ""))


async def test_iterator_continues_after_the_store_was_unavailable(autojump_clock: object) -> None:
    class HangingStore(MemoryStore):
        hangs = True

        async def find(self, query: StateQuery) -> StatePage | None:
            await anyio.sleep(1_000 * self.hangs)
            return await super().find(query)

    store = HangingStore()
    async with TestSystem(store=store) as system:
        system.serve(Order)
        await add_orders(system)
        found = system.find(Order, status="paid")
        with pytest.raises(AskTimeoutError, match=r"find\(Order\) has had no reply"):
            await anext(found)
        store.hangs = False
        assert await ids(found) == ["acme/3"]


# --- Values -----------------------------------------------------------------------------------------------------------


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Values:
    text: str = ""
    count: int | None = 0
    flag: bool = False
    weight: float = 1.0
    data: bytes = b""
    size: Size = Size.SMALL
    stage: Literal["draft", "final"] = "draft"
    key: UUID | None = None
    day: date = date(2000, 1, 1)
    time: datetime = datetime(2000, 1, 1, tzinfo=UTC)
    duration: timedelta = timedelta()
    price: Decimal = Decimal(10**40 + 1)


class Thing(Entity[Values], index=list(Values.__dataclass_fields__)):
    async def put(self, values: Values) -> None:
        self.state = values


async def test_values_are_compared_as_python_compares_them(entity_system: TestSystem) -> None:
    noon, text = datetime(2000, 1, 1, 12, tzinfo=UTC), "\0é" * 10_000
    values = Values(
        text, None, True, -0.0, b"\0", Size.LARGE, "final", UUID(int=1), date.max, noon, timedelta(1), Decimal(10**40)
    )
    entity_system.serve(Thing)
    await entity_system.entity(Thing, "wanted").put(values)
    await entity_system.entity(Thing, "other").put(Values(text=text + " "))
    equal: dict[str, Any] = {"weight": 0, "time": noon.astimezone(timezone(timedelta(hours=2))), "price": Decimal("1.00e40")}
    for name, value in (*vars(values).items(), *equal.items()):
        assert await ids(entity_system.find(Thing, **{name: value})) == ["wanted"], name


@long_on_asyncio
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"count": "1"}, r"find\(Thing, count=...\) compares for equality: pass a value of the type int or None, not '1'"),
        ({"count": True}, "type int"),
        ({"text": None}, "type str"),
        ({"size": 1}, "Size"),
        ({"stage": "Final"}, "pass 'draft' or 'final'"),
        ({"day": datetime(2000, 1, 1, tzinfo=UTC)}, "date"),
        ({"prefix": "\0"}, "prefix must be a string"),
        ({"after": 1}, "after must be a string"),
    ],
)
async def test_value_that_no_state_can_have_is_refused(entity_system: TestSystem, fields: dict[str, Any], text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        entity_system.find(Thing, **fields)


async def test_field_without_an_index_is_refused(entity_system: TestSystem) -> None:
    with pytest.raises(UsageError, match=r"no index for 'notes'.*index=\['status', 'customer', 'notes'\]"):
        entity_system.find(Order, notes="x")


async def test_state_that_may_be_none_has_an_index(entity_system: TestSystem) -> None:
    class Draft(Entity[OrderState | None], index=["customer"]):
        async def put(self, state: OrderState | None) -> None:
            self.state = state

    entity_system.serve(Draft)
    for name in ("kept", "emptied"):
        await entity_system.entity(Draft, name).put(OrderState())
    await entity_system.entity(Draft, "emptied").put(None)
    assert [found async for found in entity_system.find(Draft, customer=None)] == [("kept", OrderState())]


@dataclass
class Odd:
    prefix: str = ""
    tags: tuple[str, ...] = ()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("missing", "which is not a field of .*Odd: its fields are prefix, tags"),
        ("tags", "cannot be indexed: use a field"),
        ("prefix", "a parameter of its own with this name: rename the field"),
    ],
)
async def test_wrong_index_is_refused_by_serve(entity_system: TestSystem, name: str, text: str) -> None:
    class Wrong(Entity[Odd], index=[name]): ...

    with pytest.raises(UsageError, match=f"Wrong has '{name}' in index=, .*{text}"):
        entity_system.serve(Wrong)


# --- Deploys ----------------------------------------------------------------------------------------------------------


async def run_without_index(store: MemoryStore, **statuses: str) -> None:
    async with TestSystem(store=store) as system:
        system.serve(UnindexedOrder)
        for order_id, status in statuses.items():
            await system.entity(UnindexedOrder, order_id).change(status)


async def test_find_raises_until_the_states_of_a_previous_program_are_indexed(autojump_clock: object) -> None:
    """E5."""

    class SlowStore(MemoryStore):
        async def extend_index(self, kind: str, additions: Sequence[Any]) -> None:
            await anyio.sleep(0.05)
            await super().extend_index(kind, additions)

    store = SlowStore()
    await run_without_index(store, a="open", b="paid")
    async with TestSystem(store=store) as system:
        system.serve(Order)
        with pytest.raises(IndexNotReadyError, match="without an index for status: try again soon"):
            await anext(system.find(Order, status="open"))
        assert await ids(system.find(Order)) == ["a", "b"]
        await anyio.sleep(0.1)
        assert await ids(system.find(Order, status="open")) == ["a"]


async def write_as_old_node(store: StateStore, order_id: str, state: bytes | None) -> None:
    claim = StateClaim("Order", order_id, 1, cluster=1)
    [row] = await store.claim([claim])
    assert row is not None
    assert await store.commit([StateCommit(claim, row.revision + 1, 1, state, row.revision + 1)]) == [True]


async def stored_state(store: StateStore, order_id: str) -> bytes | None:
    row = await store.read("Order", order_id)
    assert row is not None
    return row.state


async def test_change_of_an_old_node_is_indexed_later(autojump_clock: object) -> None:
    """E5."""
    store = MemoryStore()
    await run_without_index(store, a="open", b="paid")
    async with TestSystem(store=store) as system:
        system.serve(Order)
        await anyio.sleep(1)
        await write_as_old_node(store, "a", await stored_state(store, "b"))
        with pytest.raises(IndexNotReadyError):
            await anext(system.find(Order, status="paid"))
        await anyio.sleep(2)
        assert await ids(system.find(Order, status="paid")) == ["a", "b"]


async def test_state_that_changes_while_it_is_indexed_gets_its_new_value(autojump_clock: object) -> None:
    """E5."""

    class OvertakenStore(MemoryStore):
        async def extend_index(self, kind: str, additions: Sequence[Any]) -> None:
            if len(additions) == 2:
                await write_as_old_node(self, "a", await stored_state(self, "b"))
            await super().extend_index(kind, additions)

    store = OvertakenStore()
    await run_without_index(store, a="open", b="paid")
    async with TestSystem(store=store) as system:
        system.serve(Order)
        await anyio.sleep(3)
        assert await ids(system.find(Order, status="paid")) == ["a", "b"]


async def test_unreadable_state_is_named_until_it_is_deleted(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    store, text = MemoryStore(), "the state of Order 'b' cannot be read"
    await run_without_index(store, a="open", c="open")
    await write_as_old_node(store, "b", b"damaged")
    async with TestSystem(store=store) as system:
        system.serve(Order)
        await anyio.sleep(0.1)
        assert text in caplog.text
        with pytest.raises(DecodeError, match=f"{text}.*state delete"):
            await anext(system.find(Order, status="open"))
        found = system.find(Order, after="a")
        with pytest.raises(DecodeError, match=text):
            await anext(found)
        assert await ids(found) == ["c"]
        await store.delete("Order", "b")
        assert await ids(system.find(Order, status="open")) == ["a", "c"]


def order_class(*upcasters: Callable[[Any], Any]) -> Any:
    @message("find.Versioned", upcasters=upcasters)
    @dataclass
    class Versioned:
        status: str = ""

    class VersionedOrder(Entity[Versioned], index=["status"]):
        async def change(self, status: str) -> None:
            self.state.status = status

    return VersionedOrder


async def test_index_has_the_values_of_a_new_upcaster(autojump_clock: object) -> None:
    """E5."""
    async with TestSystem() as system:
        system.serve(old := order_class())
        await system.entity(old, "1").change("open")
    async with TestSystem(store=system.store) as system:
        system.serve(new := order_class(lambda fields: {"status": fields["status"].upper()}))
        await anyio.sleep(0.1)
        assert await ids(system.find(new, status="OPEN")) == ["1"]


# --- Defaults ---------------------------------------------------------------------------------------------------------


def user_class(make_class: Callable[..., Any] = make_dataclass, **defaults: Any) -> Any:
    """One release of an entity class. Each keyword is an indexed field with its default."""
    fields = [("visits", int, 0), *((name, str, default) for name, default in defaults.items())]
    profile: Any = make_class("Profile", fields)

    class User(Entity[profile], index=list(defaults)):
        async def visit(self, values: dict[str, str]) -> None:
            for name, value in {"visits": 1, **values}.items():
                setattr(self.state, name, value)

    return User


async def run_release(store: MemoryStore, cls: Any, **visits: dict[str, str]) -> None:
    async with TestSystem(store=store) as system:
        system.serve(cls)
        for user, values in visits.items():
            await system.entity(cls, user).visit(values)
        await anyio.sleep(0.1)  # of virtual time, in which the index is filled


async def found_by(store: MemoryStore, cls: Any, **values: str) -> list[str]:
    async with TestSystem(store=store) as system:
        system.serve(cls)
        return await ids(system.find(cls, **values))


@pytest.mark.parametrize("default", [str, lambda tier: field(default_factory=lambda: tier)], ids=["value", "factory"])
async def test_each_release_finds_a_state_without_the_field_by_its_own_default(
    default: Callable[[str], Any], autojump_clock: object
) -> None:
    """E5. No release fills the index again, so they can also run together."""
    store = MemoryStore()
    await run_release(store, user_class(), b={})
    await run_release(store, user_class(tier=default("free")), a={}, c={"tier": "basic"})
    assert await found_by(store, user_class(tier=default("basic")), tier="basic") == ["b", "c"]
    assert await found_by(store, user_class(tier=default("basic")), tier="free") == ["a"]
    assert await found_by(store, user_class(tier=default("free")), tier="free") == ["a", "b"]


@long_on_asyncio
async def test_states_with_and_without_fields_are_merged_over_several_pages(autojump_clock: object) -> None:
    store, users = MemoryStore(), [f"{number:03}" for number in range(330)]
    await run_release(store, user_class(), **{user: {} for user in users[::3]})
    await run_release(store, user_class(tier="free"), **{user: {} for user in users[1::3]}, other={"tier": "gold"})
    await run_release(store, user_class(tier="free", city="Rome"), **{user: {} for user in users[2::3]})
    assert await found_by(store, user_class(tier="free", city="Rome"), tier="free", city="Rome") == users


async def test_value_that_a_factory_makes_up_is_not_indexed(autojump_clock: object) -> None:
    store, numbers = MemoryStore(), count()
    await run_release(store, user_class(), a={})
    await run_release(store, user_class(token=field(default_factory=lambda: str(next(numbers)))))
    assert await found_by(store, user_class(token="none"), token="none") == ["a"]


async def test_field_that_post_init_computes_is_indexed_with_its_value(autojump_clock: object) -> None:
    def compute(profile: Any) -> None:
        profile.tier = profile.tier or f"after {profile.visits}"

    store, computing = MemoryStore(), partial(make_dataclass, namespace={"__post_init__": compute})
    await run_release(store, user_class(), a={})
    await run_release(store, user_class(computing, tier=""))
    assert await found_by(store, user_class(computing, tier=""), tier="after 1") == ["a"]


async def test_default_that_a_struct_omits_is_not_indexed(autojump_clock: object) -> None:
    store, struct = MemoryStore(), partial(msgspec.defstruct, omit_defaults=True)
    await run_release(store, user_class(struct, tier="free"), a={})
    assert await found_by(store, user_class(struct, tier="basic"), tier="basic") == ["a"]
