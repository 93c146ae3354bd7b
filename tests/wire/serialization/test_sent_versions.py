"""W13: arguments, replies and messages between two releases are converted by upcasters, or refused."""

from dataclasses import make_dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

from casty_trio import message
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.versions import upcast_sent
from casty_trio.errors import DecodeError
from tests.wire.serialization.generated_messages import read_ref, write_ref

NEWER = "sent.Price was sent in version 2, and its receiver knows 1"


def price_class(version: int) -> Any:
    """Version 2 counts cents under another name, so both a missing and a second conversion show."""
    upcasters = [lambda old: {"cents": old["euros"] * 100}][: version - 1]
    return message("sent.Price", upcasters=upcasters)(make_dataclass("Price", [("cents" if upcasters else "euros", int, 0)]))


def in_shape(shape: str, version: int) -> Any:
    """Return a message of a release, with a price of 3 euros somewhere in it."""
    cls = price_class(version)
    price = cls(3 if version == 1 else 300)

    class Line(NamedTuple):
        count: int
        price: cls

    annotation, value = {
        "itself": (None, price),
        "field": (cls | None, price),
        "containers": (dict[str, list[cls]], {"a": [price]}),
        "union": (cls | Path, price),
        "any": (Any, [price, 1]),
        "array": (Line, Line(1, price)),
        "model": (model := pydantic.create_model("Model", price=(cls, ...)), model(price=price)),
        "class in any": (Any, message("sent.Box")(make_dataclass("Box", [("price", cls)]))(price)),
    }[shape]
    filler = [(f"field{number}", int, 0) for number in range(15 if shape == "field" else 0)]  # a longer header
    return value if annotation is None else make_dataclass("Order", [("value", annotation), *filler])(value)


def encode(value: object, *, has_versions: bool = True) -> tuple[str, bytes]:
    return Codec(upcast=upcast_sent if has_versions else None).encode(value, write_ref)


def decode(encoded: tuple[str, bytes], like: object, *, has_versions: bool = True) -> object:
    return Codec([type(like)], upcast=upcast_sent if has_versions else None).decode(*encoded, read_ref)


shapes = pytest.mark.parametrize(
    "shape", ["itself", "field", "containers", "union", "any", "array", "model", "class in any"]
)


@shapes
@pytest.mark.parametrize("sent_version", [1, 2])
def test_receiver_converts_only_an_older_version(shape: str, sent_version: int) -> None:
    encoded = encode(in_shape(shape, sent_version))
    expected = in_shape(shape, 2)
    assert decode(encoded, expected) == expected


@shapes
def test_receiver_refuses_a_newer_version(shape: str) -> None:
    encoded = encode(in_shape(shape, 2))
    with pytest.raises(DecodeError, match=NEWER):
        decode(encoded, in_shape(shape, 1))


@shapes
@pytest.mark.parametrize("sender_has_versions", [False, True])
def test_peer_of_0_2_0_exchanges_the_same_version(shape: str, sender_has_versions: bool) -> None:
    value = in_shape(shape, 2)
    assert decode(encode(value, has_versions=sender_has_versions), value, has_versions=not sender_has_versions) == value


def test_newer_class_that_the_value_lacks_is_no_reason_to_refuse_it() -> None:
    old, new = (make_dataclass("Order", [("prices", list[price_class(version)])])([]) for version in (1, 2))
    assert decode(encode(new), old) == old


@pytest.mark.parametrize("is_any", [False, True])
def test_class_inside_an_upcast_class_is_converted_only_by_the_outer_upcaster(is_any: bool) -> None:
    def convert(old: Any) -> Any:
        return {"price": ["sent.Price", {"cents": 7}] if is_any else {"cents": 7}}

    def order(version: int, amount: int) -> Any:
        price = price_class(version)
        cls = make_dataclass("Order", [("price", Any if is_any else price)])
        return message("sent.Order", upcasters=[convert][: version - 1])(cls)(price(amount))

    encoded = encode(order(1, 3))
    expected = order(2, 7)
    assert decode(encoded, expected) == expected


def test_struct_that_forbids_unknown_fields_is_sent_as_before() -> None:
    strict = msgspec.defstruct("Strict", [("count", int)], forbid_unknown_fields=True)(1)
    assert encode(strict) == encode(strict, has_versions=False)
