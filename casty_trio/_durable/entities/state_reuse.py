"""Finds the methods after which an entity can keep its state object, if the encoding is unchanged.

The decoded copy after a method protects against two things that an encoding does not show. The method may have put an equal
but shared object into the state, or have given a part of the state to other code. Either needs an assignment, or a
name from outside the method, or code of the state's own classes, such as a cached property.
A method that fails the test is only slower. The test has a known gap: it does not read the constructors that a method calls.
So it misses a constructor that saves its argument where other code can change it.
"""

from __future__ import annotations

import dis
import inspect
from datetime import date, timedelta
from enum import Enum
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, Final, Literal, get_args, get_origin

from casty_trio._wire.serialization.types.message_types import strip_annotation
from casty_trio._wire.serialization.types.type_inspection import fields_of, is_data, subclasses
from casty_trio.errors import UnsupportedTypeError

PLAIN: Final = (type(None), str, bytes, int, float, date, timedelta, Enum)
"""Values that cannot refer to a state."""

INDIRECT_NAMES: Final = frozenset({"system", "getattr", "setattr", "vars", "globals", "eval", "exec"})
"""Names through which code reaches objects that it does not name. The same holds for names such as ``__dict__``."""

WAYS_OUT: Final = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "STORE_GLOBAL", "IMPORT_NAME"})

STANDARD_MODULES: Final = frozenset({"builtins", "collections", "collections.abc", "types", "typing"})
"""The modules of the standard containers and unions. Their classes hide no data, so their members need no inspection."""


def is_contained(instance: object, name: str, state_members: frozenset[str] | None) -> bool:
    """Whether the bytecode of a method shows that it does not itself share a part of the state with other code.

    Such a method assigns no attributes or items. It uses only the state, its arguments, classes, constants, and methods
    that follow the same rules.

    Parameters:
        instance: the object of the entity class.
        name: the name of the method.
        state_members: the names of the methods and properties of the state's classes, which the method must not use; None if
            they are unknown, and then the result is False.
    """
    cls: type = type(instance)
    names = _used_names(cls, getattr(cls, name, None))
    if names is None or state_members is None:
        return False
    return names.isdisjoint(state_members) and names.isdisjoint(vars(instance)) and name not in vars(instance)


def members_of_classes(state_type: Any) -> frozenset[str] | None:
    """The names of all members, other than fields, of the classes in a state. None if a class cannot be inspected."""
    annotations = [state_type]
    names = set[str]()
    for annotation in annotations:  # the loop adds further ones
        try:
            stripped = strip_annotation(annotation)
            cls: Any = get_origin(stripped) or stripped
            fields = fields_of(stripped) if is_data(cls) else ()
        except (UnsupportedTypeError, NameError, TypeError):
            return None

        parts = [] if get_origin(stripped) is Literal else [*get_args(stripped), *(field.annotation for field in fields)]
        if _may_have_own_code(cls):
            names |= set(dir(cls)) - {field.name for field in fields}
            parts += subclasses(cls)
        annotations += [part for part in parts if part not in annotations]
    return frozenset(names)


def _may_have_own_code(cls: object) -> bool:
    return isinstance(cls, type) and cls.__module__ not in STANDARD_MODULES and not issubclass(cls, PLAIN)


@lru_cache(maxsize=10_000, typed=True)  # a proxy is equal to its function
def _used_names(cls: type, method: object) -> frozenset[str] | None:
    """The global and attribute names in the code of a method, and of the members of the class that it uses.

    None if this code might share a part of the state, for example through an assignment, a closure or a global object.
    """
    members = [method]
    names = {"state", "ctx"}
    for member in members:  # the loop adds further ones
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        # The exact type counts: a proxy, such as a decorator of wrapt, shows the code of its function and hides its own.
        if type(function) is not FunctionType or function.__closure__:
            return None

        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        if not all(isinstance(each, PLAIN) for each in defaults):
            return None  # all calls share a default

        codes = _with_nested(function.__code__)
        if any(each.opname in WAYS_OUT for code in codes for each in dis.get_instructions(code)):
            return None

        used = {name for code in codes for name in code.co_names}
        if any(name in INDIRECT_NAMES or name.startswith("__") for name in used):
            return None
        if not all(isinstance(function.__globals__.get(name), (*PLAIN, type)) for name in used):
            return None
        classes = [value for name in used if isinstance(value := function.__globals__.get(name), type)]
        if not all(isinstance(inspect.getattr_static(each, name, None), PLAIN) for each in classes for name in used):
            return None  # all entities share the attributes of a class

        found = (inspect.getattr_static(cls, name, None) for name in used - names)
        members += [each for each in found if not isinstance(each, PLAIN)]
        names |= used
    return frozenset(names - {"ctx"})


def _with_nested(code: CodeType) -> list[CodeType]:
    return [code, *(each for inner in code.co_consts if isinstance(inner, CodeType) for each in _with_nested(inner))]
