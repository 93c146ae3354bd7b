"""Finds the methods after which an entity can keep its state object, if the encoding is unchanged.

The decoded copy after a method protects against two things that an encoding does not show. The method may have put an equal
but shared object into the state, or have given a part of the state to other code. Either needs an assignment, or a
name from outside the method. The test is conservative: a method that fails it is only slower.
"""

from __future__ import annotations

import dis
import inspect
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Final

from casty_trio.entities.entity_object import PLAIN

WAYS_OUT: Final = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "STORE_GLOBAL", "IMPORT_NAME"})


def is_contained(instance: object, name: str) -> bool:
    """Whether a method assigns nothing, and uses only the state, its arguments, classes, constants and such methods."""
    cls: type = type(instance)
    names = _used_names(cls, getattr(cls, name, None))
    return names is not None and names.isdisjoint(vars(instance)) and name not in vars(instance)


@lru_cache(maxsize=10_000)
def _used_names(cls: type, method: object) -> frozenset[str] | None:
    """The names in a method, and in the members of the class that it names. None if one of them has a way out."""
    members, names = [method], {"state", "ctx"}
    for member in members:  # the loop adds further ones
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if not isinstance(function, FunctionType) or function.__closure__:
            return None
        codes = _with_nested(function.__code__)
        if any(each.opname in WAYS_OUT for code in codes for each in dis.get_instructions(code)):
            return None
        used = {name for code in codes for name in code.co_names}
        if "system" in used or not all(isinstance(function.__globals__.get(name), (*PLAIN, type)) for name in used):
            return None
        found = (inspect.getattr_static(cls, name, None) for name in used - names)
        members += [each for each in found if not isinstance(each, PLAIN)]
        names |= used
    return frozenset(names - {"ctx"})


def _with_nested(code: CodeType) -> list[CodeType]:
    return [code, *(each for inner in code.co_consts if isinstance(inner, CodeType) for each in _with_nested(inner))]
