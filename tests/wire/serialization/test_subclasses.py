"""Data classes that inherit from data classes, in messages and in fields (W4)."""

import math
from dataclasses import dataclass, field
from typing import TypedDict

import pytest

from casty_trio._cluster.remote.serialization_check import SerializationCheck
from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import EncodeError
from tests.wire.serialization.generated_messages import round_trip, write_ref


@dataclass(frozen=True)
class Ordinary:
    n: int


@dataclass(frozen=True)
class Special(Ordinary):
    more: int = 0


class Undecorated(Ordinary):
    """No data class itself, so its attribute is not a field."""

    more: int = 0


@dataclass(frozen=True)
class Similar:
    n: int


class Row(TypedDict):
    first: Ordinary
    second: Ordinary | Similar
    size: float


@dataclass(frozen=True)
class SpecialOrder:
    first: Ordinary


@dataclass(frozen=True)
class NamedOrder:
    first: Ordinary | Special


@dataclass(frozen=True)
class Both:
    first: Ordinary
    second: Special
    rest: dict[str, list[Ordinary | Special]] = field(default_factory=dict)


@dataclass(frozen=True)
class Rows:
    row: Row


@dataclass(frozen=True)
class Group:
    members: set[Ordinary]


@dataclass(frozen=True)
class Envelope:
    """Equal to all others with the same number."""

    number: int
    content: Ordinary = field(compare=False)


class Part:
    """A base class without fields, whose subclasses are tagged."""


@dataclass(frozen=True)
class Link(Part):
    first: Ordinary
    rest: Part | None


def test_union_with_the_subclass_accepts_it() -> None:
    """The error for subclasses suggests such a union."""
    codec = Codec([NamedOrder])
    for value in (NamedOrder(Ordinary(1)), NamedOrder(Special(1, 2)), Ordinary(1), Special(1, 2)):
        decoded = round_trip(codec, value)
        assert decoded == value
        assert type(getattr(decoded, "first", decoded)) is type(getattr(value, "first", value))


def test_subclass_is_refused_only_in_a_field_of_its_base() -> None:
    assert round_trip(Codec([Ordinary, Special]), Special(1, 2)) == Special(1, 2)
    with pytest.raises(EncodeError, match="Special"):
        Codec([SpecialOrder]).encode(SpecialOrder(Special(1)), write_ref)


def test_class_and_its_subclass_are_accepted_in_fields_of_their_own() -> None:
    value = Both(Ordinary(1), Special(1, 2), {"more": [Ordinary(3), Special(4, 5)]})
    assert round_trip(Codec([Both]), value) == value


def test_subclass_is_refused_in_a_field_of_its_base_beside_a_field_of_its_own() -> None:
    with pytest.raises(EncodeError, match="Special"):
        Codec([Both]).encode(Both(Special(1, 2), Special(1, 2)), write_ref)


def test_subclass_without_a_decorator_is_refused_in_a_field_of_its_base() -> None:
    with pytest.raises(EncodeError, match="Undecorated"):
        Codec([SpecialOrder]).encode(SpecialOrder(Undecorated(1)), write_ref)


def test_subclass_is_refused_although_equality_ignores_it() -> None:
    codec = Codec([Envelope])
    assert round_trip(codec, Envelope(1, Ordinary(2))).content == Ordinary(2)
    with pytest.raises(EncodeError, match="Special"):
        codec.encode(Envelope(1, Special(1, 2)), write_ref)


def test_nested_objects_are_checked_in_little_time() -> None:
    """If each level took twice the time of the next one, this would take days."""
    codec = Codec([Link])
    chain: Part | None = None
    for number in range(40):
        chain = Link(Ordinary(number), chain)
    assert round_trip(codec, chain) == chain
    with pytest.raises(EncodeError, match="Special"):
        codec.encode([Link(Special(1), None)], write_ref)


def test_serialization_check_refuses_another_class_with_the_same_fields() -> None:
    check = SerializationCheck(Codec([SpecialOrder]), 1000, enabled=True)
    orders = [SpecialOrder(Ordinary(1)), SpecialOrder(Similar(1))]  # type: ignore[arg-type]
    assert check.verify(orders[:1]) == orders[:1]
    with pytest.raises(EncodeError, match=r"SpecialOrder contains a .*Similar"):
        check.verify(orders)


def test_serialization_check_accepts_a_typed_dict_in_another_order_than_its_annotations() -> None:
    check = SerializationCheck(Codec([Rows]), 1000, enabled=True)
    row: Row = {"size": math.nan, "second": Similar(1), "first": Ordinary(1)}  # NaN differs from its copy
    assert check.verify(Rows(row)).row is row


def test_serialization_check_refuses_another_class_in_a_set() -> None:
    check = SerializationCheck(Codec([Group]), 1000, enabled=True)
    with pytest.raises(EncodeError, match=r"Group contains a .*Similar"):
        check.verify(Group({Ordinary(1), Similar(1)}))  # type: ignore[arg-type]
