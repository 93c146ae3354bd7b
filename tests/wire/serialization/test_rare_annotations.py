"""Annotations that few programs use work, or are refused at the start."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Any, NotRequired, Unpack

import msgspec
import pytest
from pydantic import FutureDatetime
from typing_extensions import ReadOnly, TypedDict  # noqa: UP035 - ``extra_items=`` needs Python 3.15

from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.json_values import from_json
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


@dataclass
class Atlas:
    pages: dict[int, list[Places | None]]


@pytest.mark.parametrize("decode", [msgspec.Raw, msgspec.json.decode], ids=["raw", "decoded"])
def test_json_keeps_the_extra_items_of_a_typed_dict_at_any_depth(decode: Any) -> None:
    json = '{"pages": {"1": [null, {"name": "a", "home": {"x": 1}}]}}'
    assert from_json(decode(json), Atlas) == Atlas({1: [None, {"name": "a", "home": Point(1)}]})


@pytest.mark.parametrize(("item", "error"), [("5", "Expected `object`"), ('{"x": 1, "y": 2}', "has no field 'y'")])
def test_extra_item_in_json_has_to_fit_its_type(item: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        from_json(msgspec.Raw(f'{{"name": "a", "home": {item}}}'), Places)
