"""A read keeps the state object. Later methods must not notice that."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar

import attrs
import pytest
import wrapt

from casty_trio import Entity
from casty_trio.testing import TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Defaults:
    PRICES: ClassVar[list[int]] = []


@dataclass
class Lines:
    prices: list[int] = field(default_factory=list)

    @cached_property
    def total(self) -> int:
        return sum(self.prices)

    @cached_property
    def _total(self) -> int:
        return sum(self.prices)

    def doubled(self) -> int:
        return 2 * self._total


@attrs.define
class Extras:
    prices: list[int] = attrs.Factory(list)

    @cached_property
    def surcharge(self) -> int:
        return sum(self.prices)


@dataclass
class Contents:
    lines: Lines = field(default_factory=Lines)
    extras: Extras = field(default_factory=Extras)
    lists: dict[str, list[int]] = field(default_factory=lambda: {"wishes": []})


class Basket(Entity[Contents]):
    async def total(self) -> int:
        return self.state.lines.total

    async def doubled(self) -> int:
        return self.state.lines.doubled()

    async def surcharge(self) -> int:
        return self.state.extras.surcharge

    async def add(self, price: int) -> int:
        self.state.lines.prices.append(price)
        self.state.extras.prices.append(price)
        return self.state.lines.total + self.state.lines.doubled() + self.state.extras.surcharge

    async def clear_wishes(self) -> None:
        self.state.lists.update(wishes=Defaults.PRICES)

    async def wish(self, price: int) -> None:
        self.state.lists["wishes"].append(price)


@pytest.mark.parametrize("read", ["total", "doubled", "surcharge"])
async def test_value_that_a_read_has_cached_in_the_state_does_not_reach_the_next_method(read: str) -> None:
    async with TestSystem() as system:
        system.serve(Basket)
        basket = system.entity(Basket, "ann")
        await basket.add(1)
        await getattr(basket, read)()
        assert await basket.add(2) == 12


async def test_list_of_a_class_is_not_shared_although_the_state_has_not_changed() -> None:
    async with TestSystem() as system:
        system.serve(Basket)
        await system.entity(Basket, "ann").clear_wishes()
        await system.entity(Basket, "ann").wish(1)
    assert Defaults.PRICES == []


async def test_state_that_a_decorator_of_wrapt_keeps_does_not_change_later() -> None:
    audited: list[list[int]] = []

    @wrapt.decorator
    def audit(inner: Any, prices: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        audited.append(prices.state)
        return inner(*args, **kwargs)

    class Prices(Entity[list[int]]):
        async def add(self, price: int) -> None:
            self.state.append(price)

        @audit
        async def first(self) -> int:
            return self.state[0]

    async with TestSystem() as system:
        system.serve(Prices)
        prices: Any = system.entity(Prices, "ann")
        await prices.add(1)
        await prices.first()
        await prices.add(2)
    assert audited == [[1]]
