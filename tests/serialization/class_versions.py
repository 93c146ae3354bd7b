"""Versions of one class of messages."""

from __future__ import annotations

from dataclasses import make_dataclass
from typing import Any

from casty_trio import message


def version(name: str = "shop.Add", **fields: Any) -> type[Any]:
    """One version of a message class; a tuple is a type and a default."""
    definitions: list[Any] = [(field, *kind) if isinstance(kind, tuple) else (field, kind) for field, kind in fields.items()]
    return message(name)(make_dataclass("Add", definitions, frozen=True))
