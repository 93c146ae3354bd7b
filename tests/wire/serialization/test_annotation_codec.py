"""Single values, such as arguments, are encoded by their annotations. The systems of a process share part of that work."""

from dataclasses import make_dataclass
from typing import Annotated, Any

import pytest

from casty_trio._wire.serialization.stored.annotation_codec import AnnotationCodec
from casty_trio.errors import DecodeError, EncodeError
from tests.wire.serialization.stored import state_codec


def codec_of(annotation: Any) -> AnnotationCodec:
    return AnnotationCodec(state_codec(), __name__, "Cart.add", "item", annotation)


def test_class_that_is_defined_again_is_not_confused_with_its_namesake() -> None:
    for cls in (make_dataclass("Item", [("size", int)]) for _ in range(2)):
        codec = codec_of(cls)
        assert type(codec.decode(codec.encode(cls(1)))) is cls


def test_annotation_may_have_metadata_without_a_hash() -> None:
    codec = codec_of(Annotated[int, {"unit": "cents"}])
    assert codec.decode(codec.encode(5, check=True)) == 5
    with pytest.raises(EncodeError):
        codec.encode("five", check=True)


def test_value_of_another_type_has_no_unknown_field() -> None:
    with pytest.raises(DecodeError) as raised:
        codec_of(list[int]).load_argument(codec_of(str).encode("five"))
    assert type(raised.value) is DecodeError
