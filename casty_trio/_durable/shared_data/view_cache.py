"""Keeps shared sets and maps decoded, so that a read costs only as much as the changes since the last one."""

from collections.abc import Callable
from typing import Any

from casty_trio._base.interfaces.shared_data import Position, ValueName
from casty_trio._durable.shared_data.crdt_replica import Place, Replica
from casty_trio._durable.shared_data.views import ItemReader, View


class ViewCache:
    """The values that the program of this node reads. Sets and maps stay decoded, and get their changes at the next read.

    Parameters:
        replica: the entries of the values.
        reader: creates the reader for the items of a value.
    """

    def __init__(self, replica: Replica, reader: Callable[[ValueName], ItemReader]) -> None:
        self._replica = replica
        self._reader = reader
        self._kept: dict[Place, dict[ValueName, tuple[View, Position]]] = {}
        self._current: dict[Place, dict[ValueName, View]] = {}  # the kept views that have all changes

    def value(self, name: ValueName, *, in_own_thread: bool) -> Any:
        """Return the shared value ``name``, decoded.

        ``in_own_thread`` tells whether the caller runs in the node's thread. The cache is updated only if it is True.
        """
        place = name.key, name.field
        view = self._current.get(place, {}).get(name)
        if view is None or view.reader.knows_more_classes():
            entries = self._replica.entries(*place)
            if in_own_thread and entries and name.kind in ("set", "map"):  # programs may look up any number of unused names
                view = self._current.setdefault(place, {})[name] = self._update(name)
            else:
                view = self._create(name)
                view.apply(dict(entries))
        return view.value

    def _update(self, name: ValueName) -> View:
        kept = self._kept.setdefault((name.key, name.field), {})
        view, known = kept.pop(name, (None, None))
        if view is not None and view.reader.knows_more_classes():
            known = None
        delta = self._replica.delta(name.key, name.field, known)
        if view is None or delta.is_reset:
            view = self._create(name)
        view.apply(delta.added, delta.removed)
        kept[name] = view, delta.position
        return view

    def _create(self, name: ValueName) -> View:
        return View.create(name.kind, self._reader(name), name.field)

    def on_changed(self, key: str, field: str) -> None:
        """Mark the cached views of a changed value as outdated. Drop them if the value is empty."""
        self._current.pop((key, field), None)
        if not self._replica.entries(key, field):
            self._kept.pop((key, field), None)
