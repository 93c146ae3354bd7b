"""Values have a limited depth, and take linear time, on each path through the codec (W9)."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import cattrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio._wire.serialization.value_checks import MAX_DEPTH
from casty_trio.errors import DecodeError, EncodeError
from tests.wire.serialization.generated_messages import read_ref, round_trip, write_ref
from tests.wire.serialization.stored import reloaded, state_codec


@dataclass(frozen=True)
class Native:
    left: Native | None = None
    right: Native | None = None


class Row(NamedTuple):
    left: Row | None = None
    right: Row | None = None


@dataclass(frozen=True)
class Tagged:
    left: Tagged | Native | None = None
    right: Tagged | Native | None = None
    reply_to: ActorRef[int] | None = None


@dataclass(frozen=True)
class Open:
    left: Any = None
    right: Any = None


class Model(pydantic.BaseModel, revalidate_instances="always"):
    left: Model | Native | None = None
    right: Model | Native | None = None


class Branch(TypedDict):
    left: Branch | None
    right: Branch | None


class Branches(pydantic.BaseModel):
    top: Branch


class Document:
    def __init__(self, content: Any) -> None:
        self.content = content


Make = Callable[[Any, Any], Any]
PATHS: dict[str, Make] = {
    "msgspec": Native,
    "named tuple": Row,
    "union": Tagged,
    "any": Open,
    "list": lambda left, right: [left, right],
    "dict": lambda left, right: {"left": left, "right": right},
    "pydantic": lambda left, right: Model.model_construct(left=left, right=right),
}


def nested(make: Make, depth: int, *, shared: bool = False) -> Any:
    value = None
    for _ in range(depth):
        value = make(value, value if shared else None)
    return value


def document_codec() -> Codec:
    converter = cattrs.Converter()
    converter.register_unstructure_hook(Document, lambda document: document.content)
    converter.register_structure_hook(Document, lambda content, _: Document(content))
    return Codec([Document], converter=converter)


@pytest.mark.parametrize("path", PATHS)
def test_deepest_value_can_be_sent_and_stored(path: str) -> None:
    value = nested(PATHS[path], MAX_DEPTH)
    codec = Codec([type(value)])
    for copy in (round_trip(codec, value), reloaded(value)):
        assert codec.encode(copy, write_ref) == codec.encode(value, write_ref)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, 3_000])
def test_deeper_value_is_refused_at_the_sender(path: str, depth: int) -> None:
    """W9."""
    value = nested(PATHS[path], depth)
    with pytest.raises(EncodeError, match=f"more than {MAX_DEPTH} levels"):
        Codec().encode(value, write_ref)


@pytest.mark.parametrize("path", PATHS)
def test_value_that_doubles_at_each_level_is_refused(path: str) -> None:
    with pytest.raises(EncodeError, match="same objects in too many places"):
        Codec().encode(nested(PATHS[path], 60, shared=True), write_ref)


def test_shared_objects_are_accepted() -> None:
    value = [nested(Native, 4, shared=True)] * 1_000
    assert round_trip(Codec([Native]), value) == value


def field_of(tag: type | None = None) -> bytes:
    return b"\x81\xa4left" + (b"" if tag is None else b"\x92" + msgspec.msgpack.encode(wire_name(tag)))


@pytest.mark.parametrize("depth", [MAX_DEPTH, 400, 50_000])
@pytest.mark.parametrize(
    ("cls", "level", "last"),
    [
        (Native, field_of(), b"\x80"),
        (Row, b"\x91", b"\x90"),
        (Tagged, field_of(Tagged), b"\x80"),
        (Open, field_of(Open), b"\x80"),
        (Model, field_of(Model), b"\x80"),
        (list, b"\x91\x92\xa4list", b"\x90"),
        (Document, b"\x91", b"\x90"),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_deeper_body_from_a_peer_is_refused(cls: type, level: bytes, last: bytes, depth: int) -> None:
    codec = document_codec()
    codec.register(cls)
    with pytest.raises(DecodeError, match=f"more than {MAX_DEPTH} levels|nested too deeply"):
        codec.decode(wire_name(cls), level * depth + last, read_ref)


def test_deep_stored_bytes_are_refused() -> None:
    with pytest.raises(DecodeError):
        state_codec(list).decode(b"\x93\xa4list\x01" + b"\x91" * 500_000 + b"\x90")


def test_result_of_a_hook_has_the_same_limits() -> None:
    with pytest.raises(EncodeError, match="levels"):
        document_codec().encode(Document(nested(PATHS["list"], MAX_DEPTH + 1)), write_ref)
    with pytest.raises(EncodeError, match="too many places"):
        document_codec().encode(Document(nested(PATHS["list"], 60, shared=True)), write_ref)


def test_typed_dict_that_contains_itself_can_be_in_a_model() -> None:
    value = Branches(top=nested(PATHS["dict"], 100))
    assert round_trip(Codec(), value) == value


def test_check_of_a_state_compares_each_part_at_most_once() -> None:
    compared = list[object]()

    @dataclass(frozen=True)
    class Counted:
        inner: Any

        def __eq__(self, other: object) -> bool:
            compared.append(self)
            return isinstance(other, Counted) and self.inner == other.inner

    value = Counted(math.nan)  # no level is equal to its copy
    for _ in range(99):
        value = Counted(value)
    reloaded(value)
    assert len(compared) <= 100
