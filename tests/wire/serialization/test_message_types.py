"""Message types that are read from the annotations of factories and handlers."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, NewType, Optional, TypeVar, Union

import pytest

from casty_trio._actors.behaviors.behavior import Behaviors, Sharded
from casty_trio._base.interfaces.context import Behavior
from casty_trio._base.refs.entity import ShardEnvelope
from casty_trio._wire.serialization.types.message_types import (
    factory_message_types,
    handler_message_types,
    strip_annotation,
    union_members,
)

if TYPE_CHECKING:
    from fractions import Fraction

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


@dataclass
class A:
    n: int


@dataclass
class B:
    n: int


Alias = Union[A, B]  # noqa: UP007 - the older syntax
Id = NewType("Id", str)


def any_message(entity_id: str) -> Behavior[Any]:
    return Behaviors.same()


def unannotated(entity_id):  # type: ignore[no-untyped-def]
    return Behaviors.same()


def one_type(entity_id: str) -> Behavior[A]:
    return Behaviors.same()


def several_types(entity_id: str) -> Behavior[A | B | int]:
    return Behaviors.same()


def aliased(entity_id: str) -> Behavior[Alias]:
    return Behaviors.same()


def optional(entity_id: str) -> Behavior[Optional[A]]:
    return Behaviors.same()


def decorated(entity_id: str) -> Annotated[Behavior[Annotated[A | Id, "doc"]], "doc"]:
    return Behaviors.same()


def generic(entity_id: str) -> Behavior[ShardEnvelope[A]]:
    return Behaviors.same()


def maybe(entity_id: str) -> Behavior[A] | None:
    return None


async def coroutine(entity_id: str) -> Behavior[A]:
    return Behaviors.same()


def awaitable(entity_id: str) -> Awaitable[Behavior[A]]:
    return coroutine(entity_id)


def no_behavior(entity_id: str) -> list[A]:
    return []


def type_variable(entity_id: T) -> Behavior[T]:
    return Behaviors.same()


def for_checkers_only(entity_id: str) -> Behavior[Fraction]:
    return Behaviors.same()


def sharded() -> Sharded[A]:
    return Behaviors.sharded(one_type)


def wrapping(function: F) -> F:
    @functools.wraps(function)
    def wrapper(*args: Any) -> Any:
        return function(*args)

    return wrapper  # type: ignore[return-value]  # as in most decorators


class Factory:
    def __call__(self, entity_id: str) -> Behavior[A]:
        return Behaviors.same()

    def method(self, entity_id: str) -> Behavior[B]:
        return Behaviors.same()

    @classmethod
    def of_class(cls, entity_id: str) -> Behavior[A | B]:
        return Behaviors.same()

    @staticmethod
    def static(entity_id: str) -> Behavior[B]:
        return Behaviors.same()


@pytest.mark.parametrize(
    ("factory", "expected"),
    [
        (any_message, ()),
        (unannotated, ()),
        (one_type, (A,)),
        (several_types, (A, B, int)),
        (aliased, (A, B)),
        (optional, (A, type(None))),
        (decorated, (A, str)),
        (generic, (ShardEnvelope[A],)),
        (maybe, (A,)),
        (coroutine, (A,)),
        (awaitable, (A,)),
        (no_behavior, ()),
        (type_variable, ()),
        (for_checkers_only, ()),
        (sharded, (A,)),
        (functools.partial(several_types), (A, B, int)),
        (functools.partial(functools.partial(one_type), "x"), (A,)),
        (wrapping(one_type), (A,)),
        (wrapping(wrapping(Factory().method)), (B,)),
        (wrapping(Factory()), (A,)),
        (wrapping(functools.partial(several_types)), (A, B, int)),
        (functools.partial(wrapping(one_type)), (A,)),
        (functools.cache(one_type), (A,)),
        (Factory(), (A,)),
        (Factory().method, (B,)),
        (Factory.of_class, (A, B)),
        (Factory.static, (B,)),
        (Factory, ()),
        (lambda entity_id: Behaviors.same(), ()),
        (None, ()),
        ("one", ()),
        (print, ()),
    ],
)
def test_message_types_are_read_from_the_return_annotation(factory: Any, expected: tuple[Any, ...]) -> None:
    """Without usable annotations, the result is empty."""
    assert factory_message_types(factory) == expected


def test_local_classes_of_the_caller_are_found() -> None:
    @dataclass
    class Local:
        n: int

    def cart(entity_id: str) -> Behavior[Local | A]:
        return Behaviors.same()

    assert factory_message_types(cart) == (Local, A)
    assert Behaviors.sharded(cart).message_types == (Local, A)


def test_local_classes_of_indirect_callers_are_found() -> None:
    class Local:
        pass

    def cart(entity_id: str) -> Behavior[Local]:
        return Behaviors.same()

    def helper(factory: Any) -> Any:
        return (lambda: Behaviors.sharded(factory).message_types)()

    assert helper(cart) == (Local,)


def make_factory_that_uses_its_class() -> Callable[[str], Behavior[Any]]:
    class LocalClass:
        pass

    def factory(entity_id: str) -> Behavior[LocalClass]:
        LocalClass()
        return Behaviors.same()

    return factory


def make_factory_without_its_class() -> Callable[[str], Behavior[Any]]:
    class LocalClass:
        pass

    def factory(entity_id: str) -> Behavior[LocalClass]:
        return Behaviors.same()

    return factory


def test_classes_in_the_closure_are_found() -> None:
    """Other local classes cannot be found after the function has returned."""
    (found,) = factory_message_types(make_factory_that_uses_its_class())
    assert found.__qualname__ == "make_factory_that_uses_its_class.<locals>.LocalClass"
    assert factory_message_types(make_factory_without_its_class()) == ()


def test_global_names_win_over_local_names_of_callers() -> None:
    A = B  # noqa: N806, F841 - hides the global name on purpose
    assert factory_message_types(one_type)[0].__name__ == "A"


def test_class_is_found_only_after_its_definition() -> None:
    def factory(entity_id: str) -> Behavior[Later]:
        Later()
        return Behaviors.same()

    types_before = factory_message_types(factory)

    class Later:
        pass

    assert types_before == ()
    assert factory_message_types(factory) == (Later,)


def test_message_types_are_found_with_a_short_stack() -> None:
    """In a thread, there are fewer callers than the search would inspect."""
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(factory_message_types, make_factory_without_its_class()).result() == ()
        assert pool.submit(factory_message_types, several_types).result() == (A, B, int)


def test_annotations_are_reduced_to_plain_types() -> None:
    assert strip_annotation(Annotated[Id, 1]) is str
    assert strip_annotation(None) is type(None)
    assert union_members(Optional[Annotated[A | B, 1]]) == (A, B, type(None))


def test_handler_with_an_invalid_signature_has_no_message_types() -> None:
    def receive(ctx: object, message: int) -> None: ...

    receive.__signature__ = "none"  # type: ignore[attr-defined] # decorators can set any object
    assert handler_message_types(receive) == ()
