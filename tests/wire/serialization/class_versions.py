"""Versions of one class of messages."""

from dataclasses import make_dataclass
from typing import Any

from casty_trio import message


def unnamed_version(**fields: Any) -> type[Any]:
    """A version without a wire name. All versions are made here, because they have to belong to one module."""
    definitions: list[Any] = [(field, *kind) if isinstance(kind, tuple) else (field, kind) for field, kind in fields.items()]
    return make_dataclass("Add", definitions, frozen=True)


def version(name: str = "versions.Add", **fields: Any) -> type[Any]:
    """One version of a message class; a tuple is a type and a default."""
    return message(name)(unnamed_version(**fields))
