"""Finds the values of a state that a ``default_factory`` has generated, such as a random token or the time of creation.

Such a value would be another one after the next start. So an entity stores it, even if its method only reads.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator
from typing import Any, cast

import attrs
import msgspec

from casty_trio.serialization.pydantic_models import is_model


def field_values(value: object) -> Iterator[tuple[str, object, bool]]:
    """The name and value of each field of an object, and whether it has a default factory. Nothing for other values."""
    cls: Any = type(value)
    if isinstance(value, msgspec.Struct):
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
        fields = {name: hasattr(defaults.get(name), "factory") for name in cls.__struct_fields__}
    elif dataclasses.is_dataclass(cls):
        fields = {field.name: field.default_factory is not dataclasses.MISSING for field in dataclasses.fields(cls)}
    elif attrs.has(cls):
        fields = {field.name: hasattr(field.default, "factory") for field in attrs.fields(cls)}
    elif is_model(cls):
        fields = {name: field.default_factory is not None for name, field in cls.model_fields.items()}
    else:
        return
    for name, has_factory in fields.items():
        yield name, getattr(value, name, None), has_factory


def generated_values(state: object, second: object, stored: bytes | None = None) -> list[object]:
    """The values in a state that another start may not repeat.

    A value counts if it differs between two states that were created in the same way. A factory such as ``date.today``
    gives the same value twice. So any single value from a factory counts, too, unless it is empty or zero.

    Parameters:
        state: the initial state, or a decoded one.
        second: a second state of the same origin.
        stored: the encoding from which both were decoded; None for initial states.
    """
    stored_names = set() if stored is None else set(_names_in(msgspec.msgpack.decode(stored)))
    return list(_generated(state, second, stored_names))


def _generated(value: object, second: object, stored_names: Collection[object]) -> Iterator[object]:
    fields = list(field_values(value))
    for name, part, has_factory in fields:
        is_single = not any(field_values(part)) and (isinstance(part, str | bytes) or not isinstance(part, Collection))
        if has_factory and is_single and name not in stored_names and part:
            yield part
        else:
            yield from _generated(part, getattr(second, name, None), stored_names)
    if not fields and value != second and repr(value) != repr(second):  # NaN is not equal to itself
        yield value


def _names_in(plain: object) -> Iterator[object]:
    """The keys of all maps in a value of MessagePack."""
    remaining = [plain]
    while remaining:
        value: Any = remaining.pop()
        if isinstance(value, dict):
            yield from cast("dict[object, object]", value)
            remaining += cast("dict[object, object]", value).values()
        elif isinstance(value, list):
            remaining += cast("list[object]", value)
