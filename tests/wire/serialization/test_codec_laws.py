"""Property tests of the codec: a decoded message equals the encoded one, for many types (W1, W4, W8)."""

import datetime as dt
import math
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import given, strategies as st

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from tests.wire.serialization.generated_messages import (
    ANY,
    ATTRS,
    CODEC,
    INT,
    MESSAGES,
    SAMPLES,
    SIMPLE,
    TEXT,
    Box,
    FakeRef,
    Generics,
    Level,
    Native,
    OpenAttrs,
    Shape,
    aware_datetimes,
    identical,
    read_ref,
    round_trip,
    write_ref,
)


@pytest.mark.parametrize("cls", SAMPLES, ids=lambda cls: cls.__name__)
def test_decoded_value_equals_the_encoded_one(cls: type) -> None:
    @given(SAMPLES[cls])
    def check_values(value: Any) -> None:
        assert round_trip(CODEC, value) == value

    check_values()


@given(ANY)
def test_untyped_values_keep_their_types(value: Any) -> None:
    assert identical(round_trip(CODEC, OpenAttrs(value)).anything, value)
    assert identical(round_trip(CODEC, value), value)


@given(st.builds(Box, INT), st.builds(Box, st.lists(TEXT)), st.builds(Box, ANY), st.builds(Box, SIMPLE | ATTRS))
def test_generic_fields_are_decoded_equal(numbers: Any, names: Any, free: Any, choice: Any) -> None:
    """The type arguments of the field determine how its content is encoded."""
    value = Generics(numbers, names, free, choice)
    assert round_trip(CODEC, value) == value


@pytest.mark.long
@given(MESSAGES)
def test_order_of_registration_does_not_matter(value: Any) -> None:
    other = Codec([Shape, Level, Generics, *reversed(SAMPLES)])
    name, body = CODEC.encode(value, write_ref)
    assert other.decode(name, body, read_ref) == CODEC.decode(name, body, read_ref)


@given(aware_datetimes(), st.integers(-23, 23))
def test_aware_datetime_keeps_its_offset(at: dt.datetime, hours: int) -> None:
    local = at.astimezone(dt.timezone(dt.timedelta(hours=hours)))
    assert round_trip(CODEC, local).isoformat() == local.isoformat()


@pytest.mark.parametrize(
    "number", [math.nan, math.inf, -math.inf, -0.0, Decimal("NaN"), Decimal("-Infinity"), Decimal("-0.10")]
)
def test_special_numbers_are_preserved(number: Any) -> None:
    """Compared as text, because NaN does not equal itself."""
    assert str(round_trip(CODEC, number)) == str(round_trip(CODEC, [number])[0]) == str(number)


def test_each_call_uses_its_own_ref_writer() -> None:
    used: list[str] = []

    def writer(label: str) -> Callable[[ActorRef[Any]], tuple[int, bytes]]:
        def write(ref: ActorRef[Any]) -> tuple[int, bytes]:
            used.append(label)
            return write_ref(ref)

        return write

    CODEC.encode(Native(1, FakeRef("/x"), 3), writer("first"))
    CODEC.encode(OpenAttrs([FakeRef("/x")]), writer("second"))
    assert used == ["first", "second"]
