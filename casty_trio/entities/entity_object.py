"""The object of an entity class, and the parts of the state that its attributes keep between calls.

An attribute may refer to a part of the state, or contain something that was computed from it. Two rules keep that right:

- While the object may refer to the state, the entity continues with the same state object after each method. Otherwise,
  it continues with a decoded copy, so that a list which the program has assigned to several entities is not shared.
- The object is constructed again when its attributes may be out of date: after a rollback that has discarded changes,
  after a deletion, and after a method has replaced a part of the state to which an attribute refers.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import date, timedelta
from enum import Enum
from functools import lru_cache
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias, cast

from casty_trio.serialization.type_inspection import is_data

PLAIN: Final = (type(None), str, bytes, int, float, date, timedelta, Enum)
"""Values that cannot refer to a state."""

CONTAINERS: Final = (list, dict, set, deque, bytearray)

MAX_SEARCHED: Final = 2_000
"""The maximum number of objects that are visited to find out whether an entity's attributes refer to an old state."""

Attributes: TypeAlias = dict[str, tuple[object, int]]
"""The value of each attribute, and its length if it is a container."""


class ObjectClass(NamedTuple):
    """An entity class, and how a node constructs its objects.

    Attributes:
        construct: runs ``__init__`` on a new, empty instance.
        shared: the `id` of each argument of the constructor. All entities share these objects, so they are not searched for
            references to a state.
        slots: the names of the attributes in ``__slots__``.
        has_caches: whether a member is decorated with `functools.cache`, which keeps values outside the object.
        resources: the names of the resources.
        manages_itself: whether the class keeps its attributes consistent with its state by itself. Then its object is never
            constructed again, its methods do not wait for earlier commits, and projections do not see its events.
    """

    cls: Any
    construct: Callable[[Any], None]
    shared: frozenset[int]
    slots: tuple[str, ...]
    has_caches: bool
    resources: tuple[str, ...]
    manages_itself: bool


def describe_class(
    cls: Any,
    construct: Callable[[Any], None],
    arguments: Iterable[object],
    resources: Iterable[str],
    *,
    manages_itself: bool,
) -> ObjectClass:
    bases: tuple[type, ...] = cls.__mro__
    members: list[tuple[str, object]] = [each for base in bases for each in vars(base).items()]
    slots = tuple(name for name, member in members if isinstance(member, MemberDescriptorType))
    has_caches = any(hasattr(getattr(member, "fget", member), "cache_clear") for _, member in members)
    return ObjectClass(cls, construct, frozenset(map(id, arguments)), slots, has_caches, tuple(resources), manages_itself)


class EntityObject:
    """Holds the instance of an entity class, and constructs it again when its attributes may be out of date.

    Attributes:
        instance: the object of the program.
    """

    __slots__ = ("_bare_size", "_before", "_class", "_is_outdated", "_loads", "_state_parts", "_vars", "instance")

    def __init__(self, object_class: ObjectClass, ctx: object) -> None:
        self._class = object_class
        self.instance: Any = object_class.cls.__new__(object_class.cls)
        self.instance.ctx = ctx
        self._vars: dict[str, object] = vars(self.instance)
        # Most objects have nothing but ``ctx``, which the size of their dict shows.
        self._bare_size = 0 if object_class.slots or object_class.has_caches else 1
        self._is_outdated = False
        self._loads: int = 1
        self._before: Attributes = {}
        self._state_parts: dict[int, object] = {}  # after the last method, by id
        object_class.construct(self.instance)

    def before_method(self, loads: int, of_resources: Mapping[str, object]) -> None:
        """Construct the instance again before a method runs, if its attributes may refer to an old state.

        Parameters:
            loads: how often the state object has been replaced, as by a rollback. A new count makes the instance outdated.
            of_resources: the attributes that open resources have set. A new object takes them over.
        """
        if self._class.manages_itself:
            return
        if self._is_outdated or loads != self._loads:
            self._construct_again(of_resources)
            self._is_outdated, self._loads = False, loads
        self._before = {} if len(self._vars) == self._bare_size else self._attributes()

    def may_refer_to_state(self) -> bool:
        """Whether the object keeps anything through which a method could change the state."""
        if len(self._vars) == self._bare_size or self._class.manages_itself:
            return False
        has_resources = bool(self._class.resources)
        return has_resources or self._class.has_caches or not all(isinstance(each, PLAIN) for each in self._own().values())

    def check_references(self, state: object) -> None:
        """Mark the object as outdated if an attribute refers to a part of the state that the last method has replaced."""
        if self._class.has_caches or not all(isinstance(each, PLAIN) for each in self._own().values()):
            previous, self._state_parts = self._state_parts, _mutable_parts(state)
            replaced = previous.keys() - self._state_parts.keys()
            self._is_outdated = bool(replaced) and (self._class.has_caches or self._refers_to(replaced))

    def after_rollback(self, state: object) -> None:
        """Mark the object as outdated if the method that was rolled back has changed its attributes.

        If the rollback has decoded the state again, `before_method` notices that by itself.
        """
        if not self._class.manages_itself:
            before, after = self._before, self._attributes()
            is_same = before.keys() == after.keys() and all(
                value is after[name][0] and length == after[name][1] for name, (value, length) in before.items()
            )
            self._is_outdated = not is_same
            if is_same and self.may_refer_to_state():
                self.check_references(state)  # an equal object in the place of another one is no change of the state

    def _construct_again(self, of_resources: Mapping[str, object]) -> None:
        """Replace the instance by a newly constructed one, which keeps ``ctx`` and the attributes of open resources."""
        # Both instances share one ``__dict__``, because the open resources refer to the old one.
        for name in self._vars.keys() - {"ctx", *of_resources}:
            del self._vars[name]
        self.instance = self._class.cls.__new__(self._class.cls)
        self.instance.__dict__ = self._vars
        self._state_parts = {}
        self._class.construct(self.instance)
        self._vars.update(of_resources)

    def _own(self) -> dict[str, object]:
        """Return the instance's attributes by name, except ``ctx``, the resources and the constructor's arguments."""
        items = self._vars | {name: getattr(self.instance, name, None) for name in self._class.slots}
        others, shared = ("ctx", *self._class.resources), self._class.shared
        return {name: value for name, value in items.items() if name not in others and id(value) not in shared}

    def _attributes(self) -> Attributes:
        return {
            name: (value, len(cast("Collection[object]", value)) if isinstance(value, CONTAINERS) else 0)
            for name, value in self._own().items()
        }

    def _refers_to(self, ids: Collection[int]) -> bool:
        """Whether one of the attributes leads to an object with one of these ids."""
        remaining = deque(self._own().values())
        seen = {id(self.instance), id(self.instance.ctx), id(self._vars), *self._class.shared}
        while remaining and len(seen) < MAX_SEARCHED:
            value = remaining.popleft()
            if id(value) in ids:
                return True
            if id(value) not in seen and not isinstance(value, (*PLAIN, type, ModuleType)):
                seen.add(id(value))
                # The globals of a function lead to the whole program.
                remaining += value.__closure__ or () if isinstance(value, FunctionType) else gc.get_referents(value)
        return bool(remaining)  # the objects that were not visited may refer to one


def _mutable_parts(state: object) -> dict[int, object]:
    """The state, and all objects and containers in it, by their ids."""
    found: dict[int, object] = {}
    level: list[Any] = [state]
    while level := [each for each in level if _has_parts(each.__class__) and id(each) not in found]:
        found.update({id(each): each for each in level if type(each) is not tuple})  # Python shares equal tuples
        level = gc.get_referents(*level)  # it reads fields, slots and items alike, in C
    return found


@lru_cache(maxsize=1024)
def _has_parts(cls: Any) -> bool:
    return issubclass(cls, (*CONTAINERS, tuple)) or is_data(cls)
