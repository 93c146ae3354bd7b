"""Type aliases such as ``type X = A | B`` in messages, also recursive ones."""

from dataclasses import dataclass, make_dataclass
from typing import Any
from uuid import UUID

import pydantic
import pytest

from casty_trio import ClusteredActorSystem, Entity
from casty_trio._wire.serialization.codec import Codec
from casty_trio.stores import MemoryStore
from tests.wire.serialization.generated_messages import round_trip


@dataclass(frozen=True)
class One:
    n: int


@dataclass(frozen=True)
class Two:
    n: int


type Either = One | Two
type Json = bool | int | float | str | list[Json] | dict[str, Json] | None
type Nested = int | list[Nested]
type Several[T] = list[T] | T


@pytest.mark.parametrize(
    ("alias", "values"),
    [
        (Either, [One(1), Two(1)]),
        (Json, [None, True, 1, 1.0, "a", [1, [None]], {"a": {"b": [1.5]}}]),
        (Nested, [1, [], [1, [2, [3]]]]),
        (Several, [[One(1), Two(2)], 5]),
    ],
)
def test_alias_works_as_field_and_as_message(alias: Any, values: list[Any]) -> None:
    """A generic alias without arguments accepts any value."""
    holder = make_dataclass(f"Holder{alias}", [("field", alias)])
    codec = Codec([holder, alias, One, Two])
    for value in values:
        assert round_trip(codec, holder(value)) == holder(value)
        assert round_trip(codec, value) == value


def test_alias_that_contains_itself_has_its_own_fingerprint() -> None:
    first, same, other = (Codec().fingerprint([alias]) for alias in (Nested, Nested, Json))
    assert first == same != other


@dataclass(frozen=True)
class Ok[T]:
    value: T


@dataclass(frozen=True)
class Failed[E]:
    error: E


class Pair[A, B](pydantic.BaseModel):
    first: A
    second: B


type Result[T, E] = Failed[E] | Ok[T]
type Reversed[A, B] = Pair[B, A]


async def test_alias_may_use_its_parameters_in_another_order() -> None:
    key = UUID(int=1)

    class Keys(Entity[None]):
        async def read(self) -> tuple[Result[UUID, str], Reversed[str, UUID]]:
            return Ok(key), Pair[UUID, str](first=key, second="a")

    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Keys)
        assert await system.entity(Keys, "a").read() == (Ok(key), Pair[UUID, str](first=key, second="a"))


type Index[K, V] = dict[V, K]


@pytest.mark.parametrize("annotation", [Index[UUID, str], Index[UUID, str] | None, list[Index[UUID, str]]])
async def test_alias_whose_arguments_msgspec_would_swap_is_refused(annotation: Any) -> None:
    class Keys(Entity[None]):
        async def read(self) -> annotation: ...

    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        for _ in range(2):
            with pytest.raises(TypeError, match="in the order in which Index first uses them"):
                system.serve(Keys)
