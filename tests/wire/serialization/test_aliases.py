"""Type aliases such as ``type X = A | B`` in messages, also recursive ones."""

from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest

from casty_trio._wire.serialization.codec import Codec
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
