"""Unions, tuples, literals and empty base classes in fields: decoded values keep their classes (W1, W4)."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, NewType, Protocol, TypedDict, Union

import attrs
import msgspec
import pytest

from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import DecodeError, EncodeError
from tests.wire.serialization.generated_messages import FakeRef, identical, read_ref, round_trip, write_ref

HERE = "tests.wire.serialization.test_unions"
Id = NewType("Id", str)


class Base:
    """A base class without fields."""


@dataclass(frozen=True)
class First(Base):
    n: int


@dataclass(frozen=True)
class Second(Base):
    n: int


@dataclass(frozen=True)
class Alone:
    n: int


@dataclass(frozen=True)
class Mixed:
    """A union that msgspec supports, next to a field that it does not support."""

    number: int | str | list[int] | None
    about: Any = None


@dataclass(frozen=True)
class OneClass:
    name: Union[Id, str]  # noqa: UP007 - for type checkers two types, at run time the same class


@dataclass(frozen=True)
class BaseOr:
    value: Base | int


@dataclass(frozen=True)
class BaseOnly:
    value: Base


class Shape(Protocol):
    def area(self) -> float: ...


@dataclass(frozen=True)
class Square(Shape):
    side: float

    def area(self) -> float:
        return self.side**2


@dataclass(frozen=True)
class Drawing:
    shape: Shape
    other: Shape | int


@dataclass(frozen=True)
class Row:
    row: tuple[int, Any, str]
    table: dict[str, tuple[Any, int]]
    keyed: dict[tuple[int, Any], Any]


@dataclass(frozen=True)
class Choice:
    choice: Literal["a", 1] | First | Alone


@dataclass(frozen=True)
class Choices:
    text: str | Literal["a"] | First | Alone
    literal: Literal["a", 1] | Literal["b"] | First | Alone


@dataclass(frozen=True)
class Reading:
    value: float | First | Alone


@dataclass(frozen=True)
class RefOr:
    target: ActorRef[int] | str
    rows: list[tuple[ActorRef[int], int]] = field(default_factory=list)


@dataclass(frozen=True)
class Target:
    ref: ActorRef[int]
    rest: tuple[Target | int, ...] = ()


@dataclass(frozen=True)
class Scores:
    by_player: dict[ActorRef[int], int]


class Step(NamedTuple):
    actor: ActorRef[int]
    text: str
    following: Step | None = None


class Route(msgspec.Struct, array_like=True, tag=True):
    steps: list[Step]


class Loose(TypedDict):
    what: Any


@dataclass(frozen=True)
class Inner:
    what: Any


@dataclass(frozen=True)
class Parts:
    inner: Inner
    loose: Loose
    many: list[Any]


@attrs.define
class Counted:
    what: Any
    total: int = attrs.field(init=False, default=7)


VALUES: list[Any] = [
    *(Mixed(number) for number in (1, "1", [1, 2], None)),
    Mixed(1, First(1)),
    OneClass("x"),
    BaseOr(First(1)),
    BaseOr(Second(1)),
    BaseOr(5),
    BaseOnly(Second(2)),
    Drawing(Square(1.5), Square(2.5)),
    Row((1, First(2), "x"), {"k": ([1], 2)}, {(1, "a"): First(1), (1, 2): None}),
    Choice("a"),
    Choice(1),
    Choice(First(1)),
    Choice(Alone(1)),
    Choices("other", "b"),
    Choices("a", "a"),
    Reading(1.5),
    Reading(1),
    RefOr("text"),
    RefOr(FakeRef("/a"), [(FakeRef("/b"), 1)]),
    Parts(Inner(1), {"what": First(1)}, [1, "a"]),
    Target(FakeRef("/a"), (1, Target(FakeRef("/b")))),
]
CODEC = Codec([type(value) for value in VALUES])


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_every_member_of_a_union_keeps_its_class(value: Any) -> None:
    """Also in a large body, which is checked before its refs are read."""
    assert identical(round_trip(CODEC, value), value)
    large = [value, "x" * 100_000]
    assert identical(round_trip(CODEC, large), large)


@pytest.mark.parametrize("count", [1, 10_000])
def test_large_bodies_with_refs_are_decoded_equal(count: int) -> None:
    """Refs in a union and in tuples, also in a class that msgspec decodes alone."""
    rows = RefOr(FakeRef("/r"), [(FakeRef(f"/{number}"), number) for number in range(count)])
    assert round_trip(CODEC, rows) == rows
    targets = Target(FakeRef("/r"), tuple(Target(FakeRef(f"/{number}"), (1,)) for number in range(count)))
    assert round_trip(CODEC, targets) == targets


def test_large_arrays_with_refs_are_decoded_equal() -> None:
    """Named tuples and array-like structs."""
    route = Route([Step(FakeRef("/a"), "x" * 100_000, Step(FakeRef("/b"), ""))])
    assert round_trip(Codec([Route]), route) == route


def test_large_body_with_refs_as_keys_is_decoded_equal() -> None:
    value = Scores({FakeRef(f"/{number}"): number for number in range(20_000)})
    assert round_trip(Codec([Scores]), value) == value


@pytest.mark.parametrize(
    ("value", "match"),
    [
        (BaseOnly(Alone(1)), r"expected .*Base, not .*Alone"),  # type: ignore[arg-type] # on purpose, as all below
        (BaseOr("x"), r"str is not a member of"),  # type: ignore[arg-type]
        (Drawing(Alone(1), 1), r"expected .*Shape, not .*Alone"),  # type: ignore[arg-type]
        (Choice(Second(1)), r"Second is not a member of"),  # type: ignore[arg-type]
        (Row([1, 2, "x"], {}, {}), r"expected tuple.*, not .*list"),  # type: ignore[arg-type]
        (Parts(First(1), {"what": 1}, []), r"expected .*Inner, not .*First"),  # type: ignore[arg-type]
        (Parts(Inner(1), Alone(2), []), r"expected .*Loose, not .*Alone"),  # type: ignore[arg-type]
        (Parts(Inner(1), {"what": 1}, (1,)), r"expected list.*, not .*tuple"),  # type: ignore[arg-type]
    ],
)
def test_value_outside_the_declared_type_is_refused_at_the_sender(value: Any, match: str) -> None:
    """W4: the error names the class of the value and the declared type."""
    with pytest.raises(EncodeError, match=match):
        CODEC.encode(value, write_ref)


@pytest.mark.parametrize(
    ("cls", "body", "match"),
    [
        ("BaseOr", {"value": [f"{HERE}:Alone", {"n": 1}]}, "Alone' is not a member of"),
        ("BaseOr", {"value": ["str", "x"]}, "str' is not a member of"),
        ("BaseOnly", {"value": [f"{HERE}:Alone", {"n": 1}]}, r"expected .*Base, not .*Alone"),
        ("Choice", {"choice": ["list", []]}, "list' is not a member of"),
        ("Row", {"row": [1, ["int", 1]], "table": {}, "keyed": []}, "row"),
        ("Mixed", {"number": 1.5}, "number"),
    ],
)
def test_value_outside_the_declared_type_is_refused_by_the_receiver(cls: str, body: Any, match: str) -> None:
    """W1: only the message with the misplaced class is lost."""
    with pytest.raises(DecodeError, match=match):
        CODEC.decode(f"{HERE}:{cls}", msgspec.msgpack.encode(body), read_ref)


def test_error_for_unknown_class_in_a_union_says_what_to_do() -> None:
    """W1: for example in a rolling deploy. A stored message with such a class waits until the node is updated (D8)."""
    with pytest.raises(UnknownTypeNameError, match=r"'shop:Third'.* moved or renamed it, give it this name with @message"):
        CODEC.decode(f"{HERE}:Choice", msgspec.msgpack.encode({"choice": ["shop:Third", {"n": 1}]}), read_ref)


def test_missing_field_without_init_keeps_its_default() -> None:
    """A node with an earlier version of the class does not send the field."""
    codec = Codec([Counted, First])
    sent = Counted(First(1))
    sent.total = 9
    assert round_trip(codec, sent).total == 9
    earlier = codec.decode(f"{HERE}:Counted", msgspec.msgpack.encode({"what": ["int", 1]}), read_ref)
    assert (earlier.what, earlier.total) == (1, 7)


@pytest.mark.parametrize("make", [lambda: [1], lambda: {"a": int}], ids=["list", "dict"])
def test_objects_that_are_not_types_are_refused(make: Callable[[], object]) -> None:
    """W4: for example a list of values in place of a type."""
    with pytest.raises(TypeError, match="cannot be sent: it cannot be resolved here"):
        Codec([make()])
