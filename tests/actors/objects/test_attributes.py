"""The attributes in the body of an `Actor` class."""

from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pydantic.dataclasses
import pytest

from casty_trio import Actor, ActorSystem, Behaviors
from casty_trio.errors import UsageError


@pytest.mark.parametrize("name", ["items", "_items"])
@pytest.mark.parametrize("empty", [[], {}, set(), deque(), defaultdict(list)], ids=lambda each: type(each).__name__)
def test_empty_collection_is_refused(name: str, empty: object) -> None:
    with pytest.raises(UsageError, match=rf"would share Cart\.{name}.*__init__.*ClassVar"):
        Behaviors.of(type("Cart", (Actor,), {name: empty}))


class Shared(Actor):
    items: ClassVar[list[str]] = []
    quoted: "ClassVar[list[str]]" = []  # noqa: RUF012, UP037 - as with the future import


class Overriding(Shared):
    items = []  # noqa: RUF012 - the base class declares it


class Constants(Actor):
    PRICES = {"tea": 3}  # noqa: RUF012 - as programs write it
    NOTHING = ()


class LibraryMixin:
    registry: dict[str, str] = {}  # noqa: RUF012 - the program cannot change it


class Mixed(LibraryMixin, Actor):
    pass


@dataclass
class WithFactory(Actor):
    items: list[str] = field(default_factory=list)


@pytest.mark.parametrize("cls", [Shared, Overriding, Constants, Mixed, WithFactory])
async def test_collection_that_is_no_mistake_is_allowed(cls: Any, actor_system: ActorSystem) -> None:
    await actor_system.start(cls)


async def test_data_class_of_pydantic_has_its_context(actor_system: ActorSystem) -> None:
    @pydantic.dataclasses.dataclass
    class Poller(Actor):
        url: str

        async def describe(self) -> tuple[str, str]:
            return self.url, self.ctx.system.name

    poller = await actor_system.start(Poller, "feed")
    assert await poller.describe() == ("feed", actor_system.name)
