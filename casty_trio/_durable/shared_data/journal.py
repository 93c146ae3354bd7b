"""Records the recent changes of a shared value, so that a reader can update its copy without fetching all of it.

A reader identifies its copy by a *digest*: the XOR of the hashes of all entry ids (Bellare and Micciancio, "A New Paradigm
for Collision-free Hashing", 1997). A change updates it in constant time. It depends only on the entries, so a client can
continue at another node, and nodes keep no state for their readers.
"""

from collections import Counter, deque
from typing import Final, NamedTuple

from casty_trio._base.hashes import blake2b
from casty_trio._base.interfaces.shared_data import Delta, Entries, Entry, EntryId, Kind, Position
from casty_trio._wire.serialization.protocol_messages import encode_message
from casty_trio._wire.serialization.stored.state_codec import stored_name

SMALL: Final = 8
"""A value with at most so many entries needs no `ValueJournal`: readers get all of it after each change."""

ID_SIZE: Final = 20
"""The largest size of an encoded `EntryId` in bytes."""


class Shape(NamedTuple):
    """The type of one entry of a shared value. It is used to refuse changes of another type.

    Attributes:
        kind: flag, counter, register, set or map.
        item_class: wire name of the class of the item; empty for kinds without items.
        by_client: whether a client has written the entry, and not a node.
    """

    kind: Kind
    item_class: str
    by_client: bool


def shape_of(entry: Entry, field: str) -> Shape:
    """The type of an entry: its kind (set, counter and so on), its item's class, and whether a client wrote it.

    ``field`` matters for an entry in a map. If ``field`` names the inner value, the result has the kind of that value. If
    ``field`` is empty, the kind is "map".
    """
    kind = entry.kind_under(field)
    return Shape(kind, stored_name(entry.payload) if kind in ("set", "register") else "", entry.by_client)


class ValueJournal:
    """Records the recent changes of a large shared value, so that readers can fetch only those.

    It keeps about as many changes as the value has entries. Beyond that, sending the whole value is cheaper.

    Parameters:
        entries: the entries of the value. The caller changes them, and then calls `record`.
        field: name of the value in its map; empty for other values, and for a whole map.

    Attributes:
        digest: a hash of the ids of the current entries.
        shapes: the number of entries of each type.
    """

    def __init__(self, entries: Entries, field: str) -> None:
        self.digest: int = digest_of(entries)
        self.shapes: Counter[Shape] = Counter(shape_of(entry, field) for entry in entries.values())
        self._entries = entries
        self._field = field
        self._changes: deque[tuple[int, EntryId]] = deque()  # the digest before, and the entry that was added or removed

    def record(self, entry_id: EntryId, entry: Entry) -> None:
        """Record that the caller has just added this entry to the value, or removed it."""
        self._changes.append((self.digest, entry_id))
        while len(self._changes) > len(self._entries) + SMALL:
            self._changes.popleft()
        self.digest ^= _hash(entry_id)
        shape = shape_of(entry, self._field)
        self.shapes[shape] += 1 if entry_id in self._entries else -1
        if not self.shapes[shape]:
            del self.shapes[shape]

    def changed_since(self, digest: int) -> list[EntryId] | None:
        """The ids of the entries that were added or removed since the value had the hash ``digest``.

        None if the recorded changes do not reach back that far.
        """
        changed: dict[EntryId, None] = {}
        for before, entry_id in reversed(self._changes):
            if entry_id in changed:  # it was added and removed
                del changed[entry_id]
            else:
                changed[entry_id] = None
            if before == digest:
                return list(reversed(changed))
        return None


def digest_of(entries: Entries) -> int:
    """Hash the ids of a value's entries, in any order. Equal copies of the value have equal hashes."""
    digest = 0
    for entry_id in entries:
        digest ^= _hash(entry_id)
    return digest


def _hash(entry_id: EntryId) -> int:
    return int.from_bytes(blake2b(encode_message(entry_id), digest_size=8).digest())


def delta_since(known: Position | None, entries: Entries, journal: ValueJournal | None, max_bytes: float) -> Delta:
    """The changes that a reader lacks, or the whole value if the journal does not reach back to the reader's copy.

    Parameters:
        known: the copy of the reader; None if it has none.
        entries: the entries of the value.
        journal: its journal, if it has one.
        max_bytes: size in bytes, after which the remaining entries are left for the next call.
    """
    digest = journal.digest if journal else digest_of(entries)
    changed: list[EntryId] | None = None
    if known is not None:
        changed = [] if known.digest == digest else journal.changed_since(known.digest) if journal else None
    if known is not None and changed is not None:
        changed = [each for each in changed if known.last is None or each <= known.last]
        added = {each: entries[each] for each in changed if each in entries}
        room = max_bytes - sum(map(size_of, added.values())) - ID_SIZE * len(changed)
        if room >= 0:
            page, last = ({}, None) if known.last is None else _page(entries, known.last, room)
            return Delta(Position(digest, last), added | page, tuple(each for each in changed if each not in entries))
    page, last = _page(entries, None, max_bytes)
    return Delta(Position(digest, last), page, is_reset=True)


def _page(entries: Entries, after: EntryId | None, room: float) -> tuple[dict[EntryId, Entry], EntryId | None]:
    """Return the entries with ids above ``after`` that fit into ``room`` bytes, but at least one.

    Pass ``after=None`` for the first page. The second result is the ``after`` for the next page; None after the last page.
    """
    ids = sorted(each for each in entries if after is None or each > after)
    page: dict[EntryId, Entry] = {}
    for entry_id in ids:
        room -= size_of(entries[entry_id]) + ID_SIZE
        if page and room < 0:
            return page, next(reversed(page))
        page[entry_id] = entries[entry_id]
    return page, None


def size_of(entry: Entry) -> int:
    """The approximate size of an encoded entry in bytes."""
    return len(entry.payload) + len(entry.key.encode()) + len(entry.field.encode()) + 32
