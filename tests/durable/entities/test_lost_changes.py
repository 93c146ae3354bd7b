"""A change that neither the state nor the next call would have does not pass in silence (E7)."""

import logging
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import ClassVar
from unittest.mock import AsyncMock

import anyio
import pytest
from django.utils.functional import cached_property

from casty_trio import ClusteredActorSystem, Entity
from casty_trio.errors import ActorFailedError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, long_on_asyncio]


class Login(Entity[int]):
    is_locked = False

    def __init__(self) -> None:
        self._failures = 0
        self.reasons = []
        self.counts = Counter()
        self.code = None

    async def change(self, name: str) -> None:
        self.state += 1
        if name == "reasons":
            self.reasons.append("wrong password")
        elif name == "counts":
            self.counts["ann"] += 1
        else:
            setattr(self, name, 1)

    async def read(self) -> int:
        return self.state


@pytest.mark.parametrize("name", ["is_locked", "_failures", "reasons", "counts", "code"])
async def test_change_of_an_attribute_with_an_initial_value_fails_a_test(name: str) -> None:
    """E7."""
    async with TestSystem() as system:
        system.serve(Login)
        with pytest.raises(ActorFailedError, match=rf"Login\.change has changed self\.{name}, but .* in self\.state"):
            await system.entity(Login, "ann").change(name)


async def test_change_of_an_attribute_is_only_logged_outside_tests(caplog) -> None:
    """E7: a failure would come after the outside effects of the method, and a retry would repeat them."""
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Login)
        for _ in range(3):
            await system.entity(Login, "ann").change("_failures")
        assert await system.entity(Login, "ann").read() == 3
    [error] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "Login.change has changed self._failures" in error.message


class Checkout(Entity[int]):
    log = logging.getLogger("shop")
    prices = {"tea": 2}  # noqa: RUF012 - a constant
    seen: ClassVar[set[str]] = set()

    def __init__(self, mailer: AsyncMock, cache: dict[str, int]) -> None:
        self.mailer = mailer
        self.cache = cache
        self.known = list(cache)
        self.rates = defaultdict(int, de=19)
        self.started = anyio.current_time()
        self.client = None

    async def pay(self) -> int:
        self.client = self.client or object()
        self.log = logging.LoggerAdapter(self.log)
        self.cache[self.ctx.id] = self.rates["ch"] + self.prices["tea"]
        self.seen.add(self.ctx.id)
        await self.mailer.send()
        return len(self.known)


async def test_entity_may_use_clients_loggers_tables_and_shared_containers() -> None:
    async with TestSystem() as system:
        system.serve(Checkout, AsyncMock(), {})
        assert [await system.entity(Checkout, name).pay() for name in "abc"] == [0, 1, 2]


async def test_empty_container_in_the_body_of_the_class_is_refused() -> None:
    """E7."""

    class Cart(Entity[None]):
        items: list[str] = []  # noqa: RUF012 - the mistake

    async with TestSystem() as system:
        with pytest.raises(UsageError, match=r"all entities would share Cart\.items.*ClassVar"):
            system.serve(Cart)


@dataclass
class Line:
    cents: int = 250
    parts: list[Line] = field(default_factory=list)

    @cached_property
    def gross(self) -> int:
        return self.cents * 2


@dataclass
class Words:
    text: str = "a b"

    def __post_init__(self) -> None:
        self.words = self.text.split()


@dataclass
class Order:
    lines: dict[str, Line | None] = field(default_factory=lambda: {"tea": Line(parts=[Line()])})
    note: Words = field(default_factory=Words)


class Invoice(Entity[Order]):
    async def mistype(self, *, is_new: bool) -> None:
        if is_new:
            self.ctx.delete()
            self.state = Order()
        self.state.lines["tea"].parts[0].cent = 1

    async def compute(self) -> int:
        self.state.note.words.append("c")
        self.state.lines["tea"]._memo = 1
        return self.state.lines["tea"].gross


class Tree(Entity[Line]):
    async def mistype(self, *, is_new: bool) -> None:
        self.state.parts.append(Line())
        self.state.parts[0].cent = 1


@pytest.mark.parametrize(("cls", "is_new"), [(Invoice, False), (Invoice, True), (Tree, False)])
async def test_mistyped_field_of_a_nested_object_is_refused(cls: type, is_new: bool) -> None:
    """E7."""
    async with TestSystem() as system:
        system.serve(cls)
        with pytest.raises(ActorFailedError, match=r"has set \S*Line\.cent, which would not be stored"):
            await system.entity(cls, "a").mistype(is_new=is_new)


async def test_nested_object_may_have_values_that_a_load_computes_again() -> None:
    async with TestSystem() as system:
        system.serve(Invoice)
        assert [await system.entity(Invoice, "a").compute() for _ in range(2)] == [500, 500]
