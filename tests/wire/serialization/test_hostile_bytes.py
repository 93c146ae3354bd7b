"""Malformed messages of other nodes: they cause a `DecodeError` and nothing else (W1, W2)."""

import sys
import traceback
import tracemalloc
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import STRICT, Enum, Flag
from typing import Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, strategies as st

from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio.errors import DecodeError, EncodeError
from tests.actors.helpers import Panic
from tests.wire.serialization.generated_messages import (
    CODE,
    CODEC,
    MESSAGES,
    FakeRef,
    OpenAttrs,
    Simple,
    Unions,
    UnprintableError,
    read_ref,
    write_ref,
)

MIB = 1024 * 1024


def decode_or_refuse(name: str, body: bytes | memoryview) -> None:
    try:
        CODEC.decode(name, body, read_ref)
    except DecodeError:
        return


@given(st.sampled_from(sorted(CODEC.registry.by_name)), st.binary(max_size=60))
def test_random_bytes_cause_only_decode_errors(name: str, body: bytes) -> None:
    decode_or_refuse(name, body)


@pytest.mark.parametrize("body", [b"\xc1", b"\xd9", b"\xd9\x05tea", b"\xd4\x01", b"\xc7"])
def test_incomplete_body_of_a_forwarded_message_is_refused(body: bytes) -> None:
    with pytest.raises(DecodeError, match="incomplete"):
        EncodedMessage("test.Note", body, read_ref, CODEC.decode)


@given(MESSAGES, st.sampled_from(sorted(CODEC.registry.by_name)))
def test_body_of_another_type_causes_only_decode_errors(value: Any, name: str) -> None:
    decode_or_refuse(name, CODEC.encode(value, write_ref)[1])


@given(MESSAGES, st.data())
def test_mutated_bodies_cause_only_decode_errors(value: Any, data: st.DataObject) -> None:
    name, encoded = CODEC.encode(value, write_ref)
    body = bytearray(encoded)
    for _ in range(data.draw(st.integers(1, 4))):
        position = data.draw(st.integers(0, len(body)))
        body[position : position + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))
    decode_or_refuse(name, bytes(body))


@given(MESSAGES, st.data())
def test_truncated_bodies_are_refused(value: Any, data: st.DataObject) -> None:
    name, body = CODEC.encode(value, write_ref)
    with pytest.raises(DecodeError):
        CODEC.decode(name, body[: data.draw(st.integers(0, len(body) - 1))], read_ref)


@given(MESSAGES, st.binary(min_size=1, max_size=3))
def test_trailing_bytes_are_refused(value: Any, extra: bytes) -> None:
    name, body = CODEC.encode(value, write_ref)
    with pytest.raises(DecodeError):
        CODEC.decode(name, body + extra, read_ref)


@given(MESSAGES)
def test_decoded_value_does_not_refer_to_the_buffer(value: Any) -> None:
    """The receive buffer is used again after decoding."""
    name, body = CODEC.encode(value, write_ref)
    buffer = bytearray(body)
    decoded = CODEC.decode(name, memoryview(buffer), read_ref)
    buffer[:] = bytes(len(buffer))
    assert decoded == CODEC.decode(name, body, read_ref)


@pytest.mark.parametrize("name", ["os:system", "builtins:eval", "", "int\n", "x" * 10_000, "tests.protocol:\x1b[31m", "ü"])
def test_unknown_type_names_are_refused_and_escaped(name: str) -> None:
    """The error shortens the name and contains the remedy. Nothing is imported."""
    with pytest.raises(UnknownTypeNameError) as caught:
        CODEC.decode(name, b"\xc0", read_ref)
    error_text = str(caught.value)
    assert error_text.isascii()
    assert error_text.isprintable()
    assert len(error_text) < 600
    assert "@message" in error_text


def test_unknown_type_name_in_a_field_is_refused() -> None:
    body = msgspec.msgpack.encode({"anything": ["os:system", ["true"]]})
    with pytest.raises(UnknownTypeNameError, match="os:system"):
        CODEC.decode(wire_name(OpenAttrs), body, read_ref)


def test_registered_class_outside_the_union_is_refused() -> None:
    name, body = CODEC.encode(Unions(1, [], {}, None, b"", [], _added()), write_ref)
    fields = msgspec.msgpack.decode(body)
    fields["several"] = [[wire_name(Simple), {"name": "x"}]]
    with pytest.raises(DecodeError, match="not a member"):
        CODEC.decode(name, msgspec.msgpack.encode(fields), read_ref)
    fields["several"], fields["base"] = [], [wire_name(Simple), {"name": "x"}]
    with pytest.raises(DecodeError, match="expected"):
        CODEC.decode(name, msgspec.msgpack.encode(fields), read_ref)


def _added() -> Any:
    from tests.wire.serialization.generated_messages import Added

    return Added("a")


class BoomError(Exception):
    """Not a `ValueError`, so msgspec does not convert it."""


@dataclass
class Picky:
    n: int
    any: Any = None

    def __post_init__(self) -> None:
        if self.n < 0:
            raise BoomError("negative")


@dataclass
class PickyInParts:
    n: int
    more: list[Any] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.n < 0:
            raise KeyError(self.n)


@dataclass
class PickyWithoutText:
    n: int

    def __post_init__(self) -> None:
        raise UnprintableError


@dataclass
class PickyInRust:
    n: int

    def __post_init__(self) -> None:
        raise Panic("negative")


@pytest.mark.parametrize("cls", [Picky, PickyInParts, PickyWithoutText, PickyInRust])
def test_error_of_a_constructor_becomes_a_decode_error(cls: Any) -> None:
    codec = Codec([cls])
    with pytest.raises(DecodeError) as caught:
        codec.decode(wire_name(cls), msgspec.msgpack.encode({"n": -1}), read_ref)
    assert isinstance(caught.value.__cause__, BoomError | KeyError | UnprintableError | Panic)


class Text(Enum):
    CASH = "cash"


class Mixed(Enum):
    CASH = "cash"
    CREDIT = 2.5


class Rights(Flag, boundary=STRICT):
    READ = 1


class Tagged(msgspec.Struct, frozen=True, tag="cash"):
    pass


@dataclass(frozen=True)
class Payment:
    text: Text = Text.CASH
    mixed: Mixed = Mixed.CASH
    rights: Rights = Rights.READ
    literal: Literal["cash"] = "cash"
    tagged: Tagged | None = None


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("text", "4711"),
        ("text", "4711 - at `$.number`"),
        ("mixed", "4711"),
        ("rights", 4711),
        ("literal", "4711"),
        ("tagged", {"type": "47\n4711"}),
    ],
)
def test_traceback_of_a_decode_error_does_not_contain_the_value(field: str, value: object) -> None:
    """It is logged, and the value may be a secret."""
    with pytest.raises(DecodeError) as caught:
        Codec([Payment]).decode(wire_name(Payment), msgspec.msgpack.encode({field: value}), read_ref)
    assert "4711" not in "".join(traceback.format_exception(caught.value))


def test_decode_error_names_the_field_with_an_unknown_value() -> None:
    with pytest.raises(DecodeError, match=r"Payment: msgspec\.ValidationError: Invalid enum value - at `\$\.text`$"):
        Codec([Payment]).decode(wire_name(Payment), msgspec.msgpack.encode({"text": "4711"}), read_ref)


def test_error_of_the_ref_reader_is_a_decode_error() -> None:
    def refuse(code: int, payload: memoryview) -> ActorRef[Any]:
        raise DecodeError("no such ref")

    name, body = CODEC.encode([FakeRef("/a")], write_ref)
    with pytest.raises(DecodeError, match="no such ref"):
        CODEC.decode(name, body, refuse)


@pytest.mark.parametrize("wrong", ["x", None, 1.5, [1], {"a": 1}, True, b"x"])
def test_values_are_not_converted_to_the_type_of_a_field(wrong: Any) -> None:
    with pytest.raises(DecodeError):
        CODEC.decode(wire_name(Simple), msgspec.msgpack.encode({"name": "n", "count": wrong}), read_ref)


# --- Depth ---


@pytest.mark.parametrize("depth", [500, 100_000])
def test_deep_and_cyclic_values_are_refused_at_the_sender(depth: int) -> None:
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    with pytest.raises(EncodeError):
        CODEC.encode(value, write_ref)
    value.append(value)
    with pytest.raises(EncodeError):
        CODEC.encode(OpenAttrs(value), write_ref)


@pytest.mark.parametrize("name", sorted(CODEC.registry.by_name))
@pytest.mark.parametrize("opener", [b"\x91", b"\x81\x01", b"\x81", b"\x92\xa4list\x91"])
def test_deeply_nested_bodies_are_refused(name: str, opener: bytes) -> None:
    """Half a megabyte of nested containers, as a whole body and in an unknown field."""
    bomb = opener * (MIB // 2 // len(opener))
    for body in (bomb + b"\xc0", b"\x81\xa1?" + bomb + b"\xc0"):
        with pytest.raises(DecodeError):
            CODEC.decode(name, body, read_ref)


# --- Time ---


def nested_lists(depth: int, size: int) -> bytes:
    """The body of lists in lists. The innermost one has ``size`` empty lists."""
    return b"\x91\x92\xa4list" * depth + b"\xdd" + size.to_bytes(4, "big") + b"\x92\xa4list\x90" * size


def test_large_message_of_deeply_nested_lists_is_refused() -> None:
    """Each level scans the rest of the body again. So four megabytes could block the event loop for seconds."""
    with pytest.raises(DecodeError, match="nested too deeply for its size"):
        CODEC.decode("list", nested_lists(100, 4 * MIB // 7), read_ref)


@pytest.mark.parametrize(("depth", "size"), [(100, 10_000), (20, 100_000)])
def test_many_levels_or_many_items_are_accepted(depth: int, size: int) -> None:
    value = CODEC.decode("list", nested_lists(depth, size), read_ref)
    for _ in range(depth):
        [value] = value
    assert value == [[]] * size


@pytest.mark.parametrize("name", ["set", "frozenset", "dict"])
def test_many_keys_with_the_same_hash_are_refused(name: str) -> None:
    keys = [["UUID", UUID(int=number * sys.hash_info.modulus)] for number in range(1, 1_000)]
    body = msgspec.msgpack.encode([(key, ["int", 1]) for key in keys] if name == "dict" else keys)
    with pytest.raises(DecodeError, match="same hash"):
        CODEC.decode(name, body, read_ref)


# --- Memory ---


@dataclass(frozen=True)
class Everything:
    anything: Any = None
    several: tuple[Simple | Everything, ...] = ()
    ref: ActorRef[int] | None = None


@dataclass(frozen=True)
class RefOnly:
    ref: ActorRef[int]
    rest: dict[str, ActorRef[int]] = field(default_factory=dict)


class RefRow(NamedTuple):
    ref: ActorRef[int]
    rest: RefRow | None = None


class RefArray(msgspec.Struct, array_like=True, tag="array"):
    ref: ActorRef[int]


@pytest.fixture
def trace_memory() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize("filler", [b"\x80", b"\x90", b"\xc0", b"\xe0", b"\xa0"], ids=bytes.hex)
@pytest.mark.parametrize(
    ("cls", "name"), [(Everything, "anything"), (Everything, "several"), (Everything, "ref"), (RefOnly, "ref")]
)
@pytest.mark.usefixtures("trace_memory")
def test_many_empty_values_do_not_use_much_memory(cls: type, name: str, filler: bytes) -> None:
    """Untyped decoding by msgspec would use 72 MiB for a megabyte of empty maps. Typed decoding stops at the first item."""
    assert_refused_with_little_memory(cls, b"\x81" + msgspec.msgpack.encode(name), filler)


@pytest.mark.parametrize(
    ("cls", "start"),
    [
        (list, b"\x91\x92" + msgspec.msgpack.encode("ActorRef")),
        (Everything, msgspec.msgpack.encode({"several": [[wire_name(Everything), {"ref": None}]]})[:-1]),
        (RefRow, b"\x91"),
        (RefRow, b"\x92" + msgspec.msgpack.encode(msgspec.msgpack.Ext(CODE, b"/a")) + b"\x91"),
        (RefArray, b"\x92" + msgspec.msgpack.encode("array")),
    ],
    ids=["item of any type", "member of a union", "named tuple", "nested named tuple", "array-like struct"],
)
@pytest.mark.usefixtures("trace_memory")
def test_many_empty_values_instead_of_a_ref_do_not_use_much_memory(cls: type, start: bytes) -> None:
    assert_refused_with_little_memory(cls, start, b"\x80")


def assert_refused_with_little_memory(cls: type, start: bytes, filler: bytes) -> None:
    """Decode a body that continues with a list of a million short values."""
    codec = Codec([cls])
    body = start + b"\xdd" + MIB.to_bytes(4, "big") + filler * MIB
    tracemalloc.reset_peak()
    before = tracemalloc.get_traced_memory()[0]
    with pytest.raises(DecodeError):
        codec.decode(wire_name(cls), body, read_ref)
    assert tracemalloc.get_traced_memory()[1] - before < 2 * MIB


@pytest.mark.usefixtures("trace_memory")
def test_declared_sizes_do_not_allocate_memory() -> None:
    """The bodies announce four billion items, but contain none."""
    for name in sorted(CODEC.registry.by_name):
        before = tracemalloc.get_traced_memory()[0]
        for body in (b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\xc9\xff\xff\xff\xff\x05"):
            with pytest.raises(DecodeError):
                CODEC.decode(name, body, read_ref)
        assert tracemalloc.get_traced_memory()[1] - before < MIB
