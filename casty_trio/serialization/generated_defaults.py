"""Finds the values of a state that a ``default_factory`` has generated, such as a random token or the time of creation.

Such a value would be different after the next start. So an entity stores it, even if its method only reads.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, cast

import attrs
import msgspec

from casty_trio.errors import UsageError
from casty_trio.serialization.field_defaults import FieldDefault, defaults_of
from casty_trio.serialization.pydantic_models import is_model


def check_private_attributes(state: object) -> None:
    """Raise a `UsageError` if the pydantic model ``state`` has a private attribute that may be a generated id or time.

    Such an attribute has a ``default_factory``, and its value is a string, bytes, a number, a UUID, a date or a time. Empty
    values and zero are allowed.
    """
    private: Mapping[str, Any] = getattr(type(state), "__private_attributes__", {})
    for name, attribute in private.items():
        value = getattr(state, name, None)
        if attribute.default_factory is not None and value and _is_generated_kind(value):
            raise UsageError(
                f"{type(state).__name__}.{name} is a private attribute, which is not stored, so its default_factory would "
                "give it another value in each call: make it a field"
            )


def _is_generated_kind(value: object) -> bool:
    """Whether a value could be a generated token, id or time: a string, bytes, a number, a UUID, or a date or time."""
    return isinstance(value, str | bytes | int | float) or type(value).__module__ in ("uuid", "datetime")


@lru_cache(maxsize=1024)
def _field_names(cls: Any) -> Sequence[str]:
    if issubclass(cls, msgspec.Struct):
        return list(cls.__struct_fields__)
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if attrs.has(cls):
        return [field.name for field in attrs.fields(cls)]
    return list(cls.model_fields) if is_model(cls) else []


def generated_values(state: object, second: object, stored: bytes | None = None) -> list[object]:
    """Return the values in ``state`` that a ``default_factory`` may generate differently at the entity's next start.

    The result has the values that differ between ``state`` and ``second``. It also has strings, numbers, ids and times from
    a factory that are equal in both, as from ``date.today``. Equal values that are empty or zero are left out.

    Parameters:
        state: the initial state, or a decoded one.
        second: another state that was created or decoded in the same way as ``state``.
        stored: the encoding from which both were decoded; None for initial states. Its fields are not generated again.
    """
    stored_names = set[object]() if stored is None else set(_names_in(msgspec.msgpack.decode(stored)))
    return list(_generated(state, second, stored_names))


def _generated(value: object, second: object, stored_names: Collection[object]) -> Iterator[object]:
    cls: Any = type(value)
    fields = _field_names(cls)
    defaults: Mapping[str, FieldDefault] = defaults_of(cls) if fields else {}
    for name in fields:
        part, default = getattr(value, name, None), defaults.get(name)
        has_factory = default is not None and default.factory is not None
        if has_factory and name not in stored_names and part and _is_single(part):
            yield part
        else:
            yield from _generated(part, getattr(second, name, None), stored_names)
    if not fields and value != second and repr(value) != repr(second):  # NaN is not equal to itself
        yield value


def _is_single(value: object) -> bool:
    cls: Any = type(value)
    return isinstance(value, str | bytes) or not (_field_names(cls) or isinstance(value, Collection))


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
