"""Selects stored events by the classes that a reader names."""

from __future__ import annotations

import re
from typing import Any, Final, cast

from casty_trio.serialization.state_codec import StateCodec
from casty_trio.serialization.type_inspection import fields_of, fits_typed_dict, is_data, runtime_class, subclasses
from casty_trio.serialization.type_names import wire_name
from casty_trio.validation import is_typed_dict

UNKNOWN: Final = "readers skip events stored as %r: none of their classes has this name; see @message if it was renamed"


class EventClasses:
    """The classes of the events that one reader returns, with their subclasses.

    Raises:
        UnsupportedTypeError: a class cannot be stored.
    """

    def __init__(self, codec: StateCodec, types: tuple[type, ...]) -> None:
        codec.codec.register(*types)
        # By wire name. A subclass is registered when the first event of it arrives, because other subclasses may have fields
        # that cannot be encoded.
        self._subclasses: dict[str, type] = {
            wire_name(each): each for cls in types if is_data(cls) for each in subclasses(cls) if is_data(each)
        }
        self._codec = codec.codec
        self._types = tuple(map(runtime_class, types))
        self._typed_dicts = [] if dict in types else [fields_of(each) for each in types if is_typed_dict(each)]

    def selects(self, name: str) -> bool | None:
        """Whether the reader decodes the events with a wire name; None if this program does not know their class."""
        cls = self._codec.class_named(name)
        if cls is None and name in self._subclasses:
            cls = self._subclasses[name]
            self._codec.register(cls)
        return None if cls is None else issubclass(cls, self._types)

    def may_select(self, name: str) -> bool:
        """Whether an unknown wire name may stand for a selected class: for a new subclass, or a class that has moved."""
        is_base = any(cls not in self._types for cls in self._subclasses.values())
        return is_base or re.split("[:.]", name)[-1] in (cls.__name__ for cls in self._types)

    def fits(self, event: Any) -> bool:
        """Whether the reader returns a decoded event. All typed dicts have the same wire name."""
        cls = type(cast("object", event))
        return cls is not dict or not self._typed_dicts or any(fits_typed_dict(event, each) for each in self._typed_dicts)
