"""Keeps the time zone and the ``fold`` of a `datetime` or `time`.

msgspec encodes a datetime with a zone as a timestamp, which arrives in UTC, and it has no hook for times. So a *zoned* time
is replaced by a MessagePack extension before msgspec sees it. Times in UTC and plain naive times are not zoned. A value
without a zoned time takes the usual way through msgspec, and pays only for one check of its times. The encoding of
its class does not change, so adding a field with a time is a compatible change.
"""

import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, time
from enum import Enum
from functools import lru_cache, partial
from itertools import chain
from operator import attrgetter, is_not_none, itemgetter
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from msgspec.msgpack import Ext

from casty_trio._base.error_text import escaped
from casty_trio._wire.serialization.protocol_messages import StrictDecoder, encode_message, strict_decoder
from casty_trio._wire.serialization.refs import ZONED_TIME
from casty_trio._wire.serialization.types.immutable_collections import as_builtin
from casty_trio._wire.serialization.types.type_inspection import TypeInfo, TypeInspector, TypeKind, class_of
from casty_trio.errors import DecodeError

type ZoneTest = Callable[[Iterable[Any]], bool]
"""Returns whether any of some values of one type contains a zoned time."""

_Payload = tuple[str, str | None, bool]
"""The local time with its offset in ISO 8601, the key of its `ZoneInfo`, and its ``fold``."""

_decode_payload: Final[StrictDecoder[_Payload]] = strict_decoder(_Payload, "a time with a zone", DecodeError)

may_have_zones: Final = re.compile(bytes([ZONED_TIME, 0x93])).search
"""Searches encoded bytes for the code of the extension and the first byte of its payload."""

_ZONE_KEY: Final = re.compile(r"[\w+-]{1,40}(/[\w+-]{1,40}){0,3}", re.ASCII)


class LateValue:
    """Wraps a value, such as a time with a zone, so that msgspec passes it to the ``enc_hook`` instead of encoding it.

    Unlike `Ext`, it can be the key of a dict.
    """

    __slots__ = ("value",)

    def __init__(self, value: object) -> None:
        self.value: object = value


def is_zoned(value: datetime | time) -> bool:
    """Whether msgspec would lose the zone or the fold of a time."""
    zone = value.tzinfo
    if zone is None:
        return bool(value.fold)
    return isinstance(zone, ZoneInfo) or (isinstance(value, datetime) and bool(value.utcoffset()))


def loses_zone(value: datetime | time) -> bool:
    """Whether encoding would replace the time zone of ``value`` by a fixed offset.

    This happens to a zone with changing offsets that is not a named `ZoneInfo`.
    """
    return value.tzinfo is not None and _key_of(value) is None and value.tzinfo.utcoffset(None) is None


def hide_zoned_times(value: object) -> Any:
    """Convert a value to dicts and lists, and wrap each time whose zone or ``fold`` msgspec would lose.

    msgspec passes the wrappers to the hook of the encoder, which keeps both.
    """
    kept = (bytes, bytearray, memoryview, datetime, time, LateValue)
    return _map_leaves(msgspec.to_builtins(value, builtin_types=kept, enc_hook=_hide_unknown), _hide_if_zoned)


def convert_bare(bare: Any, annotation: Any, read_extension: Callable[[int, memoryview], Any]) -> Any:
    """Convert ``bare``, a decoded value whose refs and zoned times are still `Ext` objects, to the type ``annotation``.

    ``read_extension`` decodes each `Ext` from its code and payload.
    """

    def resolve(leaf: Any) -> Any:
        if type(leaf) is Ext:
            return read_extension(leaf.code, memoryview(leaf.data))
        return leaf.value if isinstance(leaf, Enum) else leaf  # `convert` refuses members whose values are numbers

    # Unlike a decoder, `convert` keeps time zones.
    return msgspec.convert(_map_leaves(bare, resolve), annotation)


def unpack_time(payload: memoryview) -> datetime | time:
    """Decode a time with its zone.

    If the rules of the zone have changed since it was encoded, the local time stays the same, and the UTC offset changes.

    Raises:
        DecodeError: the payload is malformed, or this machine does not have the zone.
    """
    text, key, fold = _decode_payload(payload)
    try:
        value = datetime.fromisoformat(text) if "T" in text else time.fromisoformat(text)
    except ValueError:
        raise DecodeError("a time with a zone is malformed") from None
    return value.replace(tzinfo=value.tzinfo if key is None else _zone_named(key), fold=int(fold))


class BareArray(msgspec.Struct, array_like=True):
    """Base of the generated structs that decode a class which is sent as an array. Missing items are ``UNSET``."""


class ZoneTests:
    """Creates functions that check values of a type for times with a zone. They visit only fields that may have times.

    Each function takes many values, such as one field of all items of a list, so that most of its loops run in C.
    """

    def __init__(self, inspector: TypeInspector) -> None:
        self._inspector = inspector
        self._tests: dict[TypeInfo, ZoneTest] = {}

    def test_for(self, annotation: Any) -> ZoneTest:
        """Return a function that checks values of a type for zoned times. Values of other types may make it raise."""
        info = self._inspector.info(annotation)
        if info not in self._tests:
            self._tests[info] = lambda values: self._tests[info](values)  # for a type that contains itself
            self._tests[info] = self._make_test(info)
        return self._tests[info]

    def _make_test(self, info: TypeInfo) -> ZoneTest:
        if info.kind is TypeKind.SCALAR:
            return _has_zoned_time
        if info.kind is TypeKind.OPTIONAL:
            test_value = self.test_for(info.parts[0])
            return lambda values: test_value(filter(is_not_none, values))
        steps = [
            (self._selector(info, number), self.test_for(part))
            for number, part in enumerate(info.parts)
            if self._inspector.holds_times(part)
        ]

        def test(values: Iterable[Any]) -> bool:
            if values := list(values):  # the end of the recursion in a type that contains itself
                for select, test_part in steps:
                    if test_part(select(values)):
                        return True
            return False

        return test

    def _selector(self, info: TypeInfo, number: int) -> Callable[[list[Any]], Iterable[Any]]:
        """Return a function that extracts one part, such as a field, from many values. ``number`` indexes ``info.parts``."""
        match info.kind:
            case TypeKind.DATA | TypeKind.ROW:
                get = attrgetter(info.fields[number].name) if info.fields else itemgetter(number)
                return partial(map, get)
            case TypeKind.DICT if number == 1:
                return lambda values: chain.from_iterable(each.values() for each in values)
            case TypeKind.DICT | TypeKind.ITEMS:
                return chain.from_iterable
            case _:  # a plain union has at most one member that is an array, and one that is a map
                cls = self._inspector.info(info.parts[number]).cls
                classes = (list, tuple, set, frozenset) if cls in (list, tuple, set, frozenset) else cls
                return lambda values: [each for each in values if isinstance(as_builtin(each), classes)]


def _has_zoned_time(values: Iterable[Any]) -> bool:
    for value in values:  # noqa: SIM110 - a generator would take twice as long
        if value.tzinfo is not UTC and is_zoned(value):
            return True
    return False


def _hide_unknown(value: object) -> object:
    builtin = as_builtin(value)
    return LateValue(value) if builtin is value else builtin


def _hide_if_zoned(leaf: Any) -> Any:
    if class_of(leaf) not in (datetime, time) or not is_zoned(leaf):
        return leaf
    key = _key_of(leaf)
    return LateValue(Ext(ZONED_TIME, encode_message((leaf.isoformat(), key, bool(leaf.fold)))))


def _key_of(value: datetime | time) -> str | None:
    """The key of a time's `ZoneInfo`. A zone that was read from a file has none."""
    return value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None


def _map_leaves(plain: Any, convert: Callable[[Any], Any]) -> Any:
    cls = class_of(plain)
    if cls is dict:
        return {_map_leaves(key, convert): _map_leaves(item, convert) for key, item in plain.items()}
    if issubclass(cls, list | tuple | set | frozenset):
        items = [_map_leaves(item, convert) for item in plain]
        return tuple(items) if issubclass(cls, tuple) else items  # a tuple may be a key
    if cls.__base__ is BareArray:
        return [_map_leaves(item, convert) for item in msgspec.structs.astuple(plain) if item is not msgspec.UNSET]
    return convert(plain)


@lru_cache(maxsize=1024)  # `ZoneInfo` keeps only eight unused zones, and reads a file for any other
def _zone_named(key: str) -> ZoneInfo:
    try:
        if _ZONE_KEY.fullmatch(key):
            return ZoneInfo(key)
    except ZoneInfoNotFoundError, ValueError, OSError:
        pass
    raise DecodeError(f"this machine does not have the time zone '{escaped(key)}': install or update the package tzdata")
