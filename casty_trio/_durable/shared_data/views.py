"""Converts the entries of a shared value into what a program sees.

A `View` gets the entries that were added and removed, so a change costs the same in large and small values. It leaves out
entries of other kinds, and items that its program does not expect or cannot decode. So no writer can break a reader.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable
from functools import partial
from typing import Any

import msgspec

from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._base.interfaces.shared_data import Entries, Entry, EntryId, Kind, ValueName
from casty_trio._wire.serialization.types.immutable_collections import ABSENT, Fresh, MapSnapshot, SetSnapshot, Trie
from casty_trio.errors import CastyError


class ItemReader:
    """Decodes the items of one value.

    Parameters:
        name: the value.
        decode: decodes an item.
        warn: logs a warning; see `ThrottledLogger.warning`.
    """

    def __init__(self, name: ValueName, decode: Callable[[bytes], Any], warn: Callable[..., None]) -> None:
        self._name = name
        self._decode = decode
        self._warn = warn
        self._unknown: dict[str, bytes] = {}  # one item of each unknown class, by its error message

    def read(self, payload: bytes) -> Any:
        """Decode an item. If that fails, or its class is not the expected one, log a warning and return `ABSENT`."""
        try:
            item = self._decode(payload)
        except CastyError as error:
            if isinstance(error, UnknownTypeNameError):
                self._unknown[str(error)] = payload
            return self.ignore(str(error))
        if not isinstance(item, self._name.item_types):
            return self.ignore(f"its class is {type(item).__qualname__}, and not {self._name.item_types[0].__qualname__}")
        return item

    def ignore(self, problem: str) -> object:
        """Log why an entry is left out, and return `ABSENT`."""
        key, field, kind, _ = self._name
        self._warn(("ignored", key), "an item of the shared %s %r is ignored: %s", kind, field or key, problem)
        return ABSENT

    def knows_more_classes(self) -> bool:
        """Whether an item that was skipped because of its unknown class could be decoded now."""
        return any(map(self._is_known, self._unknown.values()))

    def _is_known(self, payload: bytes) -> bool:
        try:
            self._decode(payload)
        except CastyError as error:
            return not isinstance(error, UnknownTypeNameError)
        return True


class View(ABC):
    """Computes the Python value of a shared flag, counter, register, set or map from its replicated entries.

    Attributes:
        reader: decodes the items.
        entries: the entries of the value's own kind.
    """

    def __init__(self, kind: Kind, reader: ItemReader, field: str) -> None:
        self.reader: ItemReader = reader
        self.entries: dict[EntryId, Entry] = {}
        self._kind = kind
        self._field = field

    @staticmethod
    def create(kind: Kind, reader: ItemReader, field: str = "") -> View:
        """Return an empty view. ``field`` is the name of the value in its map."""
        return _VIEWS[kind](kind, reader, field)

    def apply(self, added: Entries, removed: Collection[EntryId] = ()) -> None:
        """Add and remove entries. Values that were returned before stay as they are."""
        gone = {entry_id: self.entries.pop(entry_id) for entry_id in removed if entry_id in self.entries}
        own: dict[EntryId, Entry] = {}
        for entry_id, entry in added.items():
            kind = entry.kind_under(self._field)
            if kind == self._kind:
                own[entry_id] = entry
            else:
                self.reader.ignore(f"it belongs to a {kind} with the same name")
        self.entries.update(own)
        self._update(own, gone)

    def _update(self, added: Entries, removed: Entries) -> None:  # noqa: B027 - most kinds compute their value at each read
        """Compute the value after a change."""

    @property
    @abstractmethod
    def value(self) -> Any:
        """The current value."""


class _FlagView(View):
    @property
    def value(self) -> bool:
        return bool(self.entries)


class _CounterView(View):
    @property
    def value(self) -> int:
        return sum_of(self.entries)


class _RegisterView(View):
    @property
    def value(self) -> object:
        return _latest_content(self.entries, self.reader)


class _SetView(View):
    def __init__(self, kind: Kind, reader: ItemReader, field: str) -> None:
        super().__init__(kind, reader, field)
        self._items: dict[EntryId, Hashable] = {}
        self._counts = Trie()  # the number of entries with each item: several nodes may have added it at the same time
        self._value: SetSnapshot[Any] = SetSnapshot(self._counts)

    def _update(self, added: Entries, removed: Entries) -> None:
        steps = defaultdict[Hashable, int](int)
        for entry_id in removed:
            if entry_id in self._items:
                steps[self._items.pop(entry_id)] -= 1
        for entry_id, entry in added.items():
            item = self.reader.read(entry.payload)
            if not _is_hashable(item):
                self.reader.ignore("it is not hashable")
            elif item is not ABSENT:
                self._items[entry_id] = item
                steps[item] += 1
        counts = {item: self._counts.get(item, 0) + step or ABSENT for item, step in steps.items()}
        self._counts = self._counts.updated(counts)
        self._value = SetSnapshot(self._counts)

    @property
    def value(self) -> SetSnapshot[Any]:
        return self._value


class _MapView(View):
    def __init__(self, kind: Kind, reader: ItemReader, field: str) -> None:
        super().__init__(kind, reader, field)
        self._views: dict[str, dict[Kind, View]] = {}  # by field; writers may have used one name for several kinds
        self._values = Trie()
        self._value = MapSnapshot(self._values)

    def _update(self, added: Entries, removed: Entries) -> None:
        changes = defaultdict[tuple[str, Kind], tuple[dict[EntryId, Entry], list[EntryId]]](lambda: ({}, []))
        for entry_id, entry in added.items():
            added_entries, _ = changes[entry.field, entry.kind]
            added_entries[entry_id] = entry
        for entry_id, entry in removed.items():
            _, removed_ids = changes[entry.field, entry.kind]
            removed_ids.append(entry_id)

        for (field, kind), change in changes.items():
            views = self._views.setdefault(field, {})
            if kind not in views:
                views[kind] = View.create(kind, self.reader, field)
            views[kind].apply(*change)
            if not views[kind].entries:
                del views[kind]
            if not views:
                del self._views[field]

        self._values = self._values.updated({field: self._value_of(field) for field, _ in changes})
        self._value = MapSnapshot(self._values)

    def _value_of(self, field: str) -> object:
        if field not in self._views:
            return ABSENT
        view, *others = self._views[field].values()
        if others:  # all nodes choose the same kind, and prefer one that a node has written
            view = min(view, *others, key=lambda each: min((entry.by_client, entry.kind) for entry in each.entries.values()))
        value = view.value
        if isinstance(view, _RegisterView) and not _is_hashable(value):
            return Fresh(partial(_latest_content, dict(view.entries), self.reader))
        return value

    @property
    def value(self) -> MapSnapshot:
        return self._value


_VIEWS: dict[Kind, type[View]] = {
    "flag": _FlagView,
    "counter": _CounterView,
    "register": _RegisterView,
    "set": _SetView,
    "map": _MapView,
}


def sum_of(entries: Entries) -> int:
    """The value of a counter with these entries."""
    return sum(msgspec.msgpack.decode(entry.payload, type=int) for entry in entries.values())


def _latest_content(entries: Entries, reader: ItemReader) -> object:
    """The value of a register: its newest write that decodes to the expected class; None if there is none."""
    for _, entry in sorted(entries.items(), key=lambda item: (item[1].time, item[0]), reverse=True):
        content = reader.read(entry.payload)
        if content is not ABSENT:
            return content
    return None


def _is_hashable(value: object) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True
