"""Annotations that few programs use work, or are refused at the start."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Any, NotRequired, Unpack

import pytest
from pydantic import FutureDatetime
from typing_extensions import ReadOnly, TypedDict  # noqa: UP035 - ``extra_items=`` needs Python 3.15

from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import DecodeError, EncodeError, UnsupportedTypeError
from tests.wire.serialization.generated_messages import read_ref, write_ref
from tests.wire.serialization.stored import reloaded, state_codec


@dataclass
class Point:
    x: int


class Places(TypedDict, extra_items=ReadOnly[Point]):
    name: str


class MorePlaces(Places):
    note: NotRequired[str]


class Named[T](TypedDict, extra_items=T):
    name: str


class Closed(TypedDict, closed=True):
    size: int


@dataclass
class Page[T = Point]:
    item: T


type Several[T = Point] = list[T]


def holder(annotation: Any) -> Any:
    return make_dataclass("Holder", [("field", annotation)])


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Places, {"name": "a", "home": Point(1), "$extra": Point(2)}),
        (MorePlaces, {"name": "a", "note": "b", "home": Point(1)}),
        (Named[Point], {"name": "a", "home": Point(1)}),
        (Places | Closed, {"name": "a", "home": Point(1)}),
        (Page, Page(Point(1))),
        (Several, [Point(1)]),
    ],
)
def test_value_is_loaded_as_it_was_stored(annotation: Any, value: object) -> None:
    assert reloaded(holder(annotation)(value)).field == value


@pytest.mark.parametrize(("annotation", "value"), [(Places, {"name": "a", "home": 1}), (Closed, {"size": 1, "other": 1})])
def test_extra_item_needs_its_declared_type(annotation: Any, value: object) -> None:
    with pytest.raises(EncodeError):
        reloaded(holder(annotation)(value))


def test_default_of_a_type_parameter_does_not_change_the_stored_form() -> None:
    @dataclass
    class Box[T = int]:
        item: T

    assert Codec().encode(Box(1), write_ref)[1] == b"\x81\xa4item\x92\xa3int\x01"


@pytest.mark.parametrize("annotation", [tuple[int, *tuple[str, ...]], tuple[int, Unpack[tuple[str, int]]]])  # noqa: UP044
def test_unpacked_tuple_is_refused_at_the_start(annotation: Any) -> None:
    with pytest.raises(UnsupportedTypeError, match="put those items into a tuple of their own"):
        state_codec(holder(annotation))


def test_future_datetime_that_has_passed_is_loaded_but_not_received() -> None:
    offer = holder(FutureDatetime)(datetime(2020, 1, 1, tzinfo=UTC))
    assert reloaded(offer) == offer

    codec = Codec()
    with pytest.raises(DecodeError, match="not a valid"):
        codec.decode(*codec.encode(offer, write_ref), read_ref)
