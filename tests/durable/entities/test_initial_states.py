"""Each entity has an initial state of its own, and a method that only reads stores nothing (E6)."""

from dataclasses import dataclass, field, make_dataclass
from datetime import date
from typing import Any
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from casty_trio import ApplicationError, Entity, message
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass
class WithDataclass:
    token: UUID = field(default_factory=uuid4)


@attrs.define
class WithAttrs:
    token: UUID = attrs.Factory(uuid4)


class WithStruct(msgspec.Struct):
    token: UUID = msgspec.field(default_factory=uuid4)


class WithModel(pydantic.BaseModel):
    token: UUID = pydantic.Field(default_factory=uuid4)


class WithPrivateAttribute(pydantic.BaseModel):
    _token: UUID = pydantic.PrivateAttr(default_factory=uuid4)

    @property
    def token(self) -> UUID:
        return self._token


@dataclass
class WithNestedClass:
    inner: WithDataclass = field(default_factory=WithDataclass)

    @property
    def token(self) -> UUID:
        return self.inner.token


@dataclass
class WithList:
    tokens: list[UUID] = field(default_factory=lambda: [uuid4()])

    @property
    def token(self) -> UUID:
        return self.tokens[0]


class DeniedError(ApplicationError):
    pass


def login_class(state: Any) -> Any:
    class Login(Entity[state]):
        async def token(self) -> UUID:
            token: UUID = self.state.token
            return token

        async def deny(self, shows_token: bool) -> None:
            raise DeniedError(self.state.token.hex if shows_token else "no")

        async def close(self) -> None:
            self.ctx.delete()

    return Login


def reader_class(*fields: Any) -> Any:
    """A release whose state has these fields."""
    state: Any = make_dataclass("Profile", fields)

    class Reader(Entity[state]):
        async def read(self, name: str) -> str:
            return str(getattr(self.state, name))

        async def create(self) -> None:
            self.state = state()

        async def change(self, number: int, is_added: bool) -> None:
            (self.state.numbers.add if is_added else self.state.numbers.discard)(number)

    return Reader


async def call(store: MemoryStore, cls: Any, method: str, *arguments: object, entity_id: str = "a") -> Any:
    """Start a node, call one method, and stop the node."""
    async with TestSystem(store=store) as system:
        system.serve(cls)
        return await getattr(system.entity(cls, entity_id), method)(*arguments)


async def revision(store: MemoryStore, kind: str) -> int:
    row = await store.read(kind, "a")
    return 0 if row is None else row.revision


each_state = pytest.mark.parametrize(
    "state", [WithDataclass, WithAttrs, WithStruct, WithModel, WithPrivateAttribute, WithNestedClass, WithList]
)


async def test_each_entity_gets_its_own_generated_value_also_after_a_deletion() -> None:
    """E6."""
    async with TestSystem() as system:
        system.serve(login := login_class(WithDataclass))
        first, second = system.entity(login, "a"), system.entity(login, "b")
        tokens = {await first.token(), await second.token()}
        await first.close()
        assert len(tokens | {await first.token()}) == 3


@long_on_asyncio
@each_state
async def test_generated_value_that_a_caller_has_read_survives_a_restart(state: type) -> None:
    """E6."""
    store, login = MemoryStore(), login_class(state)
    assert await call(store, login, "token") == await call(store, login, "token")


async def test_generated_value_in_an_application_error_survives_a_restart() -> None:
    store, login = MemoryStore(), login_class(WithDataclass)
    with pytest.raises(DeniedError) as denied:
        await call(store, login, "deny", True)
    assert denied.value.args == ((await call(store, login, "token")).hex,)


async def test_refusal_that_does_not_use_the_state_creates_no_entity() -> None:
    store = MemoryStore()
    with pytest.raises(DeniedError):
        await call(store, login_class(WithDataclass), "deny", False)
    assert await revision(store, "Login") == 0


async def test_value_that_a_factory_repeats_for_a_while_is_stored_too() -> None:
    store, today = MemoryStore(), [date(2030, 1, 1)]
    reader = reader_class(("since", date, field(default_factory=lambda: today[0])))
    await call(store, reader, "read", "since")
    today[0] = date(2030, 1, 2)
    assert await call(store, reader, "read", "since") == "2030-01-01"


async def test_generated_value_of_a_new_field_survives_a_restart() -> None:
    store, newer = MemoryStore(), reader_class(("name", str, ""), ("token", UUID, field(default_factory=uuid4)))
    await call(store, reader_class(("name", str, "")), "create")
    assert await call(store, newer, "read", "token") == await call(store, newer, "read", "token")


async def test_generated_value_of_a_new_private_attribute_survives_a_restart() -> None:
    store = MemoryStore()
    previous, current = (pydantic.create_model("Session", __base__=base) for base in (WithModel, WithPrivateAttribute))
    await call(store, login_class(previous), "token")
    message(f"{previous.__module__}:Session", removed_fields=["token"])(current)
    assert await call(store, login_class(current), "token") == await call(store, login_class(current), "token")


async def test_assigned_state_is_stored_although_it_equals_the_defaults() -> None:
    """E6."""
    async with TestSystem() as system:
        system.serve(reader := reader_class(("status", str, "open")))
        await system.entity(reader, "a").create()
        assert [entity_id async for entity_id, _ in system.find(reader)] == ["a"]


@pytest.mark.parametrize("other_fields", [[], [("old", int, 0), ("new", int, 5)]], ids=["fewer", "more"])
async def test_read_in_a_release_with_other_fields_stores_nothing(other_fields: list[Any]) -> None:
    """E6."""
    store, token = MemoryStore(), ("token", UUID, field(default_factory=uuid4))
    await call(store, reader_class(token, ("old", int, 0)), "create")
    await call(store, reader_class(("token", UUID, field(default_factory=uuid4)), *other_fields), "read", "token")
    assert await revision(store, "Reader") == 1


async def test_read_of_a_set_that_has_another_order_after_decoding_stores_nothing() -> None:
    async with TestSystem() as system:
        system.serve(reader := reader_class(("numbers", set[int], field(default_factory=set))))
        entity = system.entity(reader, "a")
        for number in (7, 15, 23, 31):  # they collide in the table of a set, so the order of insertion counts
            await entity.change(number, True)
            before = await revision(system.store, "Reader")
            for _ in range(3):
                await entity.read("numbers")
            assert await revision(system.store, "Reader") == before
