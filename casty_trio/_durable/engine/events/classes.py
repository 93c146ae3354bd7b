"""Selects stored events by the classes that a reader names."""

import sys
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, cast

from casty_trio._base.error_text import escaped
from casty_trio._base.logs import ThrottledLogger
from casty_trio._base.validation import is_typed_dict
from casty_trio._wire.serialization.stored.state_codec import StateCodec, decode_row
from casty_trio._wire.serialization.types.type_inspection import (
    Field,
    fields_of,
    fits_typed_dict,
    is_data,
    runtime_class,
    subclasses,
)
from casty_trio._wire.serialization.types.type_names import defined_class, wire_name
from casty_trio.errors import UnsupportedTypeError

UNKNOWN: Final = "readers skip events stored as %r: none of their classes has this name; see @message if it was renamed"
UNKNOWN_KEYS: Final = (
    "readers skip events with the keys %s: none of their typed dicts fits; keep the old one if it was changed"
)


class EventClasses:
    """The classes of the events that one reader returns, with their subclasses.

    Raises:
        UnsupportedTypeError: a class cannot be stored.
    """

    def __init__(self, codec: StateCodec, types: tuple[type, ...]) -> None:
        codec.codec.registry.register(types, declares=False)
        # By wire name. A subclass is registered when the first event of it arrives, because other subclasses may have fields
        # that cannot be encoded.
        self._subclasses: dict[str, type] = {
            wire_name(each): each for cls in types if is_data(cls) for each in subclasses(cls) if is_data(each)
        }
        self._codec = codec.codec
        self._decode = codec.decode
        self._modules = {cls.__module__ for cls in types}
        self._types = tuple(map(runtime_class, types))
        self._typed_dicts = [] if dict in types else [fields_of(each) for each in types if is_typed_dict(each)]

    def selects(self, name: str) -> bool | None:
        """Whether the reader decodes the events with the wire name ``name``; None if this program lacks their class."""
        cls = self._codec.registry.class_named(name)
        if cls is None and name in self._subclasses:
            cls = self._subclasses[name]
            self._codec.registry.register_undeclared(cls)
        return None if cls is None else issubclass(cls, self._types)

    def decode(self, stored: bytes, log: ThrottledLogger) -> list[Any]:
        """Return a stored event in a list, or an empty list if the reader skips it.

        Parameters:
            stored: the encoded event.
            log: gets a warning if the event is skipped because this program has no class for it.

        Raises:
            DecodeError: the event has a selected class, and cannot be read.
            StateVersionError: a newer version of the program has stored it.
        """
        name = decode_row(stored)[0]
        is_selected = self.selects(name)
        if is_selected is None and not self._is_other_class(name):
            log.warning(name, UNKNOWN, name)
        if not is_selected:
            return []
        event = self._decode(stored)
        if self.fits(event):
            return [event]
        if not any(fits_typed_dict(event, each) for each in self._other_typed_dicts):
            keys = escaped(", ".join(sorted(map(str, event))))
            log.warning((name, keys), UNKNOWN_KEYS, keys)
        return []

    def _is_other_class(self, name: str) -> bool:
        """Whether the program defines a class with this wire name, and the reader has not asked for it."""
        cls = defined_class(name)
        return cls is not None and not issubclass(cls, self._types)

    @cached_property
    def _other_typed_dicts(self) -> list[tuple[Field, ...]]:
        """The fields of each `TypedDict` in the modules that define the reader's event classes.

        A stored dict has no class name. If its keys fit one of these classes, it is a known event, and skipping it needs no
        warning.
        """
        found: list[tuple[Field, ...]] = []
        for module in self._modules:
            for cls in filter(is_typed_dict, list(getattr(sys.modules.get(module), "__dict__", {}).values())):
                with suppress(UnsupportedTypeError):
                    found.append(fields_of(cls))
        return found

    def fits(self, event: Any) -> bool:
        """Whether a decoded event passes the reader's filter for typed dicts.

        It is False only if the reader has asked for `TypedDict` classes, and the event is a dict that matches none of them.
        """
        # All typed dicts have the same wire name, so `selects` cannot tell them apart.
        cls = type(cast("object", event))
        return cls is not dict or not self._typed_dicts or any(fits_typed_dict(event, each) for each in self._typed_dicts)
