"""Estimates the memory of messages, and adds it up for the messages that wait in one place.

The size on the wire says little: one byte of MessagePack can become an empty set of 216 bytes. So `estimate_size` visits the
objects of the decoded message. It does not look into objects that a message only refers to, such as refs and functions.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterable
from enum import Enum
from types import CoroutineType, FrameType, FunctionType, GeneratorType, MethodType, ModuleType, NoneType
from typing import Any, Final, TypeAlias

import msgspec

from casty_trio.actors.refs import AskedMessage
from casty_trio.model.ref import ActorRef

MOST_MEASURED: Final = 32 * 1024 * 1024
"""The bytes after which the estimate of one message ends, unless a larger limit needs more."""

MAX_CACHED_CLASSES: Final = 10_000

OBJECT_HEADER: Final = 32
"""The bytes that the garbage collector and the allocator add to an object."""

_SHARED: Final = (NoneType, bool, type, Enum, ModuleType, FunctionType, MethodType, FrameType, CoroutineType, GeneratorType)
_SHARED_PACKAGES: Final = frozenset({"trio", "anyio", "asyncio", "logging", "threading"})

_Measure: TypeAlias = int | Callable[[Any], Iterable[object]]
"""The size of all objects of a class, or a function that returns the parts of one."""

_measures: dict[type, _Measure] = {}


def estimate_size(message: object, limit: float = MOST_MEASURED) -> int:
    """The bytes that a message and its parts take in memory. The count ends when it has reached ``limit``.

    Examples:
        >>> estimate_size([set() for _ in range(1_000)]) > 200_000
        True
    """
    size, todo = 0, [message]
    seen: set[int] = set()
    for value in todo:  # the list grows meanwhile
        measure = _measures.get(type(value)) or _learn(type(value))
        if isinstance(measure, int):
            size += measure
        elif measure is _own_size:
            size += value.__sizeof__()
        elif id(value) not in seen:
            seen.add(id(value))
            size += value.__sizeof__() + OBJECT_HEADER
            if size >= limit:
                break
            todo += measure(value)
    return size


def _learn(kind: type) -> _Measure:
    """Decide how to measure the objects of a class."""
    measure: _Measure = gc.get_referents
    if kind in (int, str, bytes, bytearray):
        measure = _own_size
    elif issubclass(kind, _SHARED) or str(kind.__module__).partition(".")[0] in _SHARED_PACKAGES:
        measure = 1
    elif issubclass(kind, float | ActorRef):
        measure = OBJECT_HEADER + kind.__basicsize__
    elif issubclass(kind, dict):
        measure = _keys_and_values  # the garbage collector skips keys that are texts
    elif issubclass(kind, msgspec.Struct):
        measure = msgspec.structs.astuple  # it also skips structs with ``gc=False``
    if len(_measures) >= MAX_CACHED_CLASSES:
        _measures.clear()
    _measures[kind] = measure
    return measure


def _own_size(value: object) -> tuple[()]:
    """Marks classes whose objects have no parts, and differ in size."""
    return ()


def _keys_and_values(mapping: dict[object, object]) -> list[object]:
    return [*mapping, *mapping.values()]


class MessageLoad:
    """The number and the memory of the messages that wait in one place, and their limits.

    A message that waits alone is not measured, so an actor that keeps up pays nothing for it. An object that waits several
    times is measured once.

    Attributes:
        capacity: the number of messages with which the place is full.
        max_bytes: the memory with which the place is full.
        count: the number of messages.
        bytes: their estimated memory.
    """

    __slots__ = ("_sizes", "bytes", "capacity", "count", "max_bytes")

    def __init__(self, capacity: float, max_bytes: float) -> None:
        self.capacity: float = capacity
        self.max_bytes: float = max_bytes
        self.count: int = 0
        self.bytes: int = 0
        self._sizes: dict[int, int] = {}  # by the `id` of the message

    @property
    def is_full(self) -> bool:
        return self.count >= self.capacity or self.bytes >= self.max_bytes

    def add(self, item: object) -> None:
        """Count a message, or an ask with its message, also beyond the limits."""
        self.count += 1
        if self.count > 1 and self.max_bytes < math.inf:
            message = item.message if type(item) is AskedMessage else item
            if id(message) not in self._sizes:
                self._sizes[id(message)] = size = estimate_size(message, max(self.max_bytes, MOST_MEASURED))
                self.bytes += size

    def remove(self, item: object) -> None:
        """A message that was added has left."""
        self.count -= 1
        if self._sizes:
            self.bytes -= self._sizes.pop(id(item.message if type(item) is AskedMessage else item), 0)
            if not self.count:
                self._sizes.clear()  # frees the table
                self.bytes = 0
