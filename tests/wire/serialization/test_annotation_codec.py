"""Single values, such as arguments, are encoded by their annotations. The systems of a process share part of that work."""

from dataclasses import make_dataclass
from typing import Annotated, Any

import cattrs
import pytest

from casty_trio._wire.serialization.memory_limit import MemoryLimit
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


def result_of(function: Any, *arguments: object, **options: object) -> object:
    try:
        result = function(*arguments, **options)
    except (DecodeError, EncodeError) as error:
        return type(error)
    return type(result), result


@pytest.mark.parametrize("cls", [type(None), bool, int, str, bytes])
def test_plain_class_treats_values_as_it_does_in_a_holder(cls: type) -> None:
    plain, held = codec_of(cls), codec_of(Annotated[cls, "needs a holder"])
    for value in (None, True, 1, -(2**63), 2**64, 1.0, "", "ä", "\ud800", b"", b"1", bytearray(1), [1]):
        assert result_of(plain.encode, value, check=True) == result_of(held.encode, value, check=True)
    for body in (b"", b"\xc0", b"\xc3", b"\x01", b"\x01\x01", b"\xa1a", b"\xa1\xff", b"\xa2a", b"\xc4\x01a", b"\x90"):
        assert result_of(plain.decode, body) == result_of(held.decode, body)


def test_hook_for_a_plain_class_has_the_same_effect_as_in_a_holder() -> None:
    converter = cattrs.Converter()
    converter.register_unstructure_hook(bytes, bytes.hex)
    converter.register_structure_hook(bytes, lambda text, _: bytes.fromhex(text))
    codec = state_codec(converter=converter)

    alone, in_list = (AnnotationCodec(codec, __name__, "Cart.add", "item", each) for each in (bytes, list[bytes]))
    assert alone.encode(b"tea") == in_list.encode([b"tea"])[1:]
    assert alone.decode(alone.encode(b"tea")) == b"tea"


def test_string_that_takes_too_much_memory_is_refused() -> None:
    codec = codec_of(str)
    encoded = codec.encode("x" * 30_000 + "🍵")
    with pytest.raises(DecodeError, match="more than 100000 bytes"):
        codec.decode(encoded, limit=MemoryLimit(100_000, "Mailbox.max_bytes"))
