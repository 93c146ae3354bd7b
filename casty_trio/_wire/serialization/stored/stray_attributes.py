"""Finds an attribute that a program has set on a dataclass, but that is not a field, and so would not be stored."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from inspect import getattr_static, ismethoddescriptor
from typing import Any, Final

from casty_trio._wire.serialization.types.encoding_errors import name_of
from casty_trio._wire.serialization.types.type_inspection import TypeKind
from casty_trio._wire.serialization.types.type_registry import TypeRegistry
from casty_trio._wire.serialization.value_checks import dataclasses_in
from casty_trio.errors import EncodeError

_HOLDER_KINDS: Final = (TypeKind.DATA, TypeKind.ITEMS, TypeKind.ROW, TypeKind.DICT)


class StrayAttributes:
    """Checks the states of one type. ``owner`` is the name of the class whose methods change them, for errors."""

    def __init__(self, owner: str, state_type: Any, registry: TypeRegistry) -> None:
        self._owner = owner
        self._state_type = state_type
        self._registry = registry

    @cached_property
    def nested_dataclasses(self) -> frozenset[type]:
        """The dataclasses that a state may contain, and that are stored field by field."""
        possible_types = self._registry.possible_types
        holders = [info for info in possible_types(self._state_type) if info.kind in _HOLDER_KINDS]
        nested = [inner for holder in holders for part in holder.parts for inner in possible_types(part)]
        classes: list[type] = [info.cls for info in nested if info.kind is TypeKind.DATA]
        return frozenset(cls for cls in classes if hasattr(cls, "__dataclass_fields__"))

    def check_nested_objects(self, state: object) -> None:
        """Raise an `EncodeError` if an object in a state that has been encoded has an attribute that is not stored."""
        for cls, objects in dataclasses_in(state):
            if cls in self.nested_dataclasses:
                self.check_objects(cls, objects, name_of(cls))

    def check_objects(self, cls: type, objects: list[object], place: str) -> None:
        """Raise an `EncodeError` if objects of a dataclass have a public attribute that is not a field.

        Descriptors, such as cached properties, and classes with ``__post_init__`` are exempt: a load computes their values.
        """
        fields: Mapping[str, object] | None = getattr(cls, "__dataclass_fields__", None)
        if fields is None or hasattr(cls, "__post_init__") or not cls.__dictoffset__:
            return

        for name in sorted(set[str]().union(*map(vars, objects)).difference(fields)):
            if not name.startswith("_") and not ismethoddescriptor(getattr_static(cls, name, None)):
                raise EncodeError(
                    f"a method of {self._owner} has set {place}.{name}, which would not be stored: correct the name, "
                    f"or add a field with an annotation to {name_of(cls)}"
                )
