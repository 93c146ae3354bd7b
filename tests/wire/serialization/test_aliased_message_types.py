"""Message types that are defined with ``type X = A | B``."""

from dataclasses import dataclass

from casty_trio._base.interfaces.context import Behavior
from casty_trio._wire.serialization.types.message_types import factory_message_types


@dataclass
class A:
    n: int


@dataclass
class B:
    n: int


type X = A | B
type Y = X | int
type Z[T] = list[T] | A
type Bad = Missing  # noqa: F821
type Loop = A | Loop


def test_type_aliases_are_resolved() -> None:
    """Nested, generic, recursive and undefined aliases, and aliases in text annotations."""

    def x() -> Behavior[X]: ...
    def y() -> Behavior[Y]: ...
    def z() -> Behavior[Z[int]]: ...
    def bad() -> Behavior[Bad]: ...
    def loop() -> Behavior[Loop]: ...
    def text() -> "Behavior[Y]": ...  # noqa: UP037

    found = {each.__name__: factory_message_types(each) for each in (x, y, z, bad, loop, text)}
    assert found == {"x": (A, B), "y": (A, B, int), "z": (list[int], A), "bad": (), "loop": (A,), "text": (A, B, int)}
