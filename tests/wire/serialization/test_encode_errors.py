"""Errors for values that cannot be encoded, and unusual classes (W1, W4)."""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
import pytest
from msgspec.msgpack import Ext

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types import type_names
from casty_trio._wire.serialization.types.type_names import message
from casty_trio.errors import DecodeError, EncodeError, UnsupportedTypeError
from tests.wire.serialization.converter import Wrapped, delegating_converter
from tests.wire.serialization.generated_messages import FakeRef, UnprintableError, read_ref, round_trip, write_ref

TOO_LARGE = 2**64
"""Larger than any integer of MessagePack."""


@dataclass
class Plain:
    n: int


@dataclass
class Grown(Plain):
    """Gives `Plain` a subclass, so the codec checks the class of each value before it encodes it."""

    more: int = 0


@dataclass
class Order:
    first: Plain
    rest: list[Plain] = field(default_factory=list)
    named: dict[str, Plain] = field(default_factory=dict)


@dataclass(frozen=True)
class Note:
    about: Any


# --- Invalid values ---


def test_error_names_the_class_and_the_field() -> None:
    """W4: the message can be sent with a valid value."""
    codec = Codec([Note, Order])
    with pytest.raises(EncodeError, match=r"Note\.about cannot be encoded: OverflowError"):
        codec.encode(Note([TOO_LARGE]), write_ref)
    with pytest.raises(EncodeError, match=r"Order\.named cannot be encoded: .* does not allow a builtins\.object: correct"):
        codec.encode(Order(Plain(1), named={"a": Plain(object())}), write_ref)  # type: ignore[arg-type]
    assert round_trip(codec, Note([1])) == Note([1])


def test_error_for_an_unregistered_class_in_a_field_of_any_type_starts_with_the_remedy_for_every_system() -> None:
    """A plain `ActorSystem` has no ``messages=``."""
    with pytest.raises(EncodeError, match=r"name it with @message, or in messages=\[\.\.\.\] of a node or client"):
        Codec([Note]).encode(Note(Plain(1)), write_ref)


def test_exception_without_a_message_becomes_an_encode_error() -> None:
    """W4: the `str()` of the exception raises."""

    def refuse(ref: ActorRef[Any]) -> tuple[int, bytes]:
        raise UnprintableError

    with pytest.raises(EncodeError, match="UnprintableError"):
        Codec().encode([FakeRef("/a")], refuse)


def test_object_used_twice_is_encoded_twice() -> None:
    """The search for subclasses ends in spite of shared objects, and also checks the values after them."""
    codec = Codec([Order])
    shared = Plain(1)
    order = Order(shared, [shared, shared], {"a": shared, "b": Plain(2)})
    assert round_trip(codec, order) == order
    with pytest.raises(EncodeError, match="Grown"):
        codec.encode(Order(shared, [shared, Grown(2)]), write_ref)


# --- Unusual classes ---


@dataclass
class WrongBound:
    """msgspec does not support this constraint for text."""

    name: Annotated[str, msgspec.Meta(ge=1)]


@pytest.fixture
def restore_names() -> Iterator[None]:
    """Remove the names that a test gives."""
    before = dict(type_names._named)
    yield
    type_names._named.clear()
    type_names._named.update(before)


def test_invalid_constraint_is_refused_at_registration() -> None:
    """W4: the error names the class, and nothing of that call is registered."""
    codec = Codec()
    before = sorted(codec.registry.by_name)
    with pytest.raises(UnsupportedTypeError, match=r"WrongBound cannot be sent: .*ge"):
        codec.register(Plain, WrongBound)
    assert sorted(codec.registry.by_name) == before
    assert round_trip(codec, Plain(1)) == Plain(1)


@pytest.mark.usefixtures("restore_names")
def test_message_for_an_unsupported_named_class_is_a_decode_error() -> None:
    """W1: the receiver knows the name, and the error contains the reason."""

    @message("test.Hopeless")
    @dataclass
    class Hopeless:
        number: complex

    with pytest.raises(DecodeError, match=r"test\.Hopeless: .*complex"):
        Codec().decode("test.Hopeless", msgspec.msgpack.encode({"number": 1}), read_ref)
    assert Hopeless(1j).number == 1j


@pytest.mark.usefixtures("restore_names")
def test_named_class_may_be_local_to_a_function() -> None:
    @message("test.Local")
    @dataclass(frozen=True)
    class Local:
        n: int

    assert Codec().decode(*Codec().encode(Local(1), write_ref), read_ref) == Local(1)


def test_refs_are_decoded_only_as_part_of_a_message() -> None:
    """W1: a separate decoder belongs to no connection, so it has no function that creates refs."""
    codec = Codec()
    body = msgspec.msgpack.encode(Ext(5, b"/a"))
    assert codec.decode("ActorRef", body, read_ref) == FakeRef("/a")
    with pytest.raises(EncodeError, match="only be encoded or decoded as part of a message"):
        codec.decoder(ActorRef[int]).decode(body)


def test_repr_of_codec_contains_the_number_of_types() -> None:
    codec = Codec()
    count = len(codec.registry.by_name)
    assert repr(codec) == f"<Codec of {count} types>"
    codec.register(Plain)
    assert repr(codec) == f"<Codec of {count + 1} types>"


# --- Hooks of users ---


@pytest.mark.parametrize(
    ("part_type", "parts"),
    [(list[int], [1, 2]), (deque[int], deque([1, 2])), (dict[str, Plain], {"a": Plain(1)}), (list[Any], [Plain(1), {2}])],
    ids=str,
)
def test_hook_may_pass_any_type_to_its_converter(part_type: Any, parts: Any) -> None:
    """Types of msgspec, types that only cattrs supports, and types that the codec tags."""
    codec = Codec([Wrapped, Plain], converter=delegating_converter(part_type))
    assert round_trip(codec, Wrapped(parts)).parts == parts
