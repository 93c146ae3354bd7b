"""The copy that one node has of all shared values. Pure; `Replicator` runs it.

A value consists of *entries*: one for each item of a set, one for each node that has changed a counter, and so on. A change
that a program requests (`ValueChange`) becomes one or more *edits* (`Edit`). Each edit has an author, which is a node, and a
number that counts the edits of the author. Author and number are also the id of the entry that the edit may add. An edit
removes only entries that its author has seen. So edits at the same time do not conflict: an item that is added and removed
at the same time stays. This is the observed-remove set of Shapiro et al. (2011), optimized as by Bieniusa et al. (2012):
removed entries leave no trace, except for the numbers of the last edits.

| Value | Entries |
| --- | --- |
| flag | one if it is on |
| counter | for each author, the sum of its changes; the value is the sum of all entries |
| register | the last value; of several, the latest counts |
| set | the items |

Nodes send their edits to all others, in order. If a node has missed some, it requests them: `Missing` contains the number of
the last edit that the node has of each author. The reply contains the missing edits, or all entries if the others do not
keep all of these edits any more.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from casty_trio._base.interfaces.shared_data import Delta, Entries, Entry, EntryId, Position, ValueChange
from casty_trio._durable.shared_data.journal import SMALL, Shape, ValueJournal, delta_since, digest_of, shape_of, size_of
from casty_trio._durable.shared_data.views import sum_of
from casty_trio._wire.serialization.protocol_messages import StrictDecoder, encode_message, strict_decoder
from casty_trio.errors import UsageError

KEPT_BYTES: Final = 4 * 1024 * 1024
"""How many bytes of recent edits a node keeps for nodes that have missed them. A node that lacks more gets a snapshot."""

KEPT_AUTHORS: Final = 1_000
"""How many uids of removed members a node remembers after dropping them from its version vector.

Other nodes drop these uids a little later, and must not bring them back meanwhile.
"""

MAX_MEMORY: Final = 512 * 1024 * 1024
"""The limit for the memory of all shared values on a node, in bytes. At this limit, values cannot grow."""

MAX_COUNT: Final = 2**63
"""The limit for the sum of one node's changes of a counter, which is encoded in 64 bits."""

MAX_REMOVED: Final = 1_000
"""The largest number of entries that one edit removes."""

MAX_SCANNED: Final = 100
"""A set with more entries than this gets an `ItemIndex`, so that a change finds an item without scanning the set."""

VersionMap = dict[int, int]
"""A version vector: for the uid of each node that has changed shared values, the sequence number of its last edit."""

Place = tuple[str, str]
"""The name of a shared value (key), and the name of a value inside it if it is a map (field; otherwise "")."""


class Edit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unit of replication: it adds at most one entry, such as an item of a set, and removes others.

    ``author`` is the uid of the node that has made the edit, and ``number`` counts that node's edits.
    """

    author: int
    number: int
    added: Entry | None = None
    removed: tuple[EntryId, ...] = ()


class Edits(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A message with changes of shared values, in the order in which each node has made them.

    With ``confirm``, the receiver acknowledges them by sending its version vector.
    """

    edits: tuple[Edit, ...]
    confirm: bool = False


class Versions(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A message with the sender's version vector, from which the receiver sees which changes either of them lacks.

    Attributes:
        versions: for the uid of each node, the number of its last edit that the sender has.
        wants_reply: whether the receiver has to send its own versions.
        has_stored: whether the sender has the values that were in the store when the cluster started.
        unused: for each removed member of which no entry is left, the seconds since that was noticed. After a day, it is
            dropped from the version vectors.
    """

    versions: VersionMap
    wants_reply: bool = False
    has_stored: bool = False
    unused: dict[int, int] = {}


class Missing(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Requests the changes of shared values that are newer than ``versions``, the sender's version vector."""

    versions: VersionMap


class StatePart(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """One part of a snapshot of all shared values, for the store or for a node that has missed too many changes.

    Attributes:
        number: identifies the snapshot among those of its sender.
        index: number of this part, from 0.
        entries: some of the entries.
        versions: the version vector of the snapshot in its last part; None in the others.
        removed: entries whose removal has reached the sender before the entries themselves.
    """

    number: int
    index: int
    entries: tuple[tuple[EntryId, Entry], ...]
    versions: VersionMap | None = None
    removed: tuple[EntryId, ...] = ()


class ReadRequest(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Requests the receiver's version vector, for a read from several nodes. The reply has the same ``number``."""

    number: int


class ReadReply(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The reply to a `ReadRequest` or a `StoreRequest` with the same number.

    ``versions`` is the version vector of the replying node, or of the store.
    """

    number: int
    versions: VersionMap


class StoreRequest(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Asks the node that writes shared values to the store to commit all changes up to the version vector ``versions``.

    After the commit, that node sends a `ReadReply` with the same ``number``.
    """

    number: int
    versions: VersionMap


Message = Edits | Versions | Missing | StatePart | ReadRequest | ReadReply | StoreRequest

pack: Final = encode_message
unpack: Final[StrictDecoder[Message]] = strict_decoder(Message, "a message about shared values")


class ItemIndex:
    """The entries of a large set, by the hash of their item.

    Parameters:
        entries: the entries.
        comparable: converts an encoded item to a key that is equal for equal items.
    """

    def __init__(self, entries: Entries, comparable: Callable[[bytes], Hashable]) -> None:
        self._comparable = comparable
        self._hashes: dict[EntryId, int] = {}  # `comparable` may know more classes later, and return others
        self._ids: dict[int, tuple[EntryId, ...]] = {}
        for entry_id, entry in entries.items():
            self.add(entry_id, entry)

    def add(self, entry_id: EntryId, entry: Entry) -> None:
        number = self._hashes[entry_id] = hash(self._comparable(entry.payload))
        self._ids[number] = (*self._ids.get(number, ()), entry_id)

    def remove(self, entry_id: EntryId) -> None:
        number = self._hashes.pop(entry_id)
        self._ids[number] = tuple(each for each in self._ids[number] if each != entry_id)
        if not self._ids[number]:
            del self._ids[number]

    def find(self, item: bytes) -> Iterable[EntryId]:
        """The ids of the entries whose item has the same hash as this encoded item. The caller has to compare the items."""
        numbers = hash(self._comparable(item)), hash(item)  # the second one if the class was unknown in `add`
        return [entry_id for number in numbers for entry_id in self._ids.get(number, ())]


class Replica:
    """One node's copy of all shared values. Each consists of *entries*, such as one for each item of a set.

    Parameters:
        author: the uid of this node.
        changed: called after each change with the key and the field of the value, and again for the map that contains it.
        comparable: converts an encoded item to a key that is equal for equal items.

    Attributes:
        author: as above.
        versions: the version vector: for the uid of each node, the number up to which this copy has its edits.
        kept: the size of the edits in bytes that it keeps for others.
    """

    def __init__(
        self,
        author: int,
        changed: Callable[[str, str], object],
        comparable: Callable[[bytes], Hashable] = bytes,
    ) -> None:
        self.author: int = author
        self.versions: VersionMap = {}
        self.kept: int = KEPT_BYTES
        self._changed = changed
        self._comparable = comparable
        self._all: dict[EntryId, Entry] = {}
        self._entries: dict[Place, dict[EntryId, Entry]] = {}  # a whole map also has the entries of the values in it
        self._indexes: dict[Place, ItemIndex] = {}  # of large sets
        self._journals: dict[Place, ValueJournal] = {}  # of all values that are not small
        self._removed: set[EntryId] = set()  # see `removed`
        self._changed_values: set[Place] = set()  # since the last report
        self._history: deque[Edit] = deque()
        self._history_size = 0  # in bytes
        self._forgotten: dict[int, None] = {}  # authors that `forget_authors` has dropped
        self._memory = 0  # of all entries, in bytes
        self._parts: list[StatePart] = []  # of a copy that arrives now
        self._transfer = (0, 0)  # the sender and the number of this copy
        self._last_state = 0  # the number of the last one that this node has sent

    def entries(self, key: str, field: str = "") -> dict[EntryId, Entry]:
        """The entries of the value named ``key``, or of the value ``field`` in that map.

        If nodes have used the name for several kinds, such as a set and a counter, the result has the entries of all.
        """
        return self._entries.get((key, field), {})

    def shapes(self, key: str, field: str) -> Collection[Shape]:
        """The distinct types among a value's entries: kind (such as set), item class, and whether a client wrote them."""
        journal = self._journals.get((key, field))
        return journal.shapes if journal else {shape_of(entry, field) for entry in self.entries(key, field).values()}

    def digest(self, key: str, field: str) -> int:
        """A hash of the entry ids of a value. Equal copies have equal digests."""
        journal = self._journals.get((key, field))
        return journal.digest if journal else digest_of(self.entries(key, field))

    def delta(self, key: str, field: str, known: Position | None, max_bytes: float = math.inf) -> Delta:
        """The changes of a value since ``known``, the version that a reader has, up to about ``max_bytes``.

        If ``known`` is None or too old, the result starts again with the whole value.
        """
        return delta_since(known, self.entries(key, field), self._journals.get((key, field)), max_bytes)

    @property
    def removed(self) -> tuple[EntryId, ...]:
        """The ids of the entries whose removal has reached this node before the entries themselves."""
        return tuple(self._removed)

    def change(self, change: ValueChange, time: int, *, by_client: bool = False) -> list[Edit]:
        """Apply a change to this copy, and return the edits to send to the other nodes; none if it has no effect.

        Parameters:
            change: the change.
            time: current time in milliseconds since 1970.
            by_client: whether a client has requested the change.

        Raises:
            UsageError: there is no room.
        """
        added, replaced = self._plan(change, time, by_client=by_client)
        if added is None and not replaced:
            return []

        growth = (_memory(added) if added is not None else 0) - sum(map(_memory, replaced.values()))
        if growth > 0 and self._memory + growth > MAX_MEMORY:
            raise UsageError(f"{change.key!r} cannot grow: all shared values need more than {MAX_MEMORY >> 20} MiB")

        return self._edit(added, list(replaced))

    def remove_hidden(self) -> list[Edit]:
        """Remove the values of registers that a later value of this node hides, and return the edits to send.

        A node that sets a register before it has the cluster's values cannot replace them. They would stay forever.
        """
        # Only the author of the later value may do this: other nodes get its edits in order, so they never lack both values.
        hidden = list[EntryId]()
        for own_id, own in self._all.items():
            if own_id[0] == self.author and own.kind == "register":
                hidden += [
                    entry_id
                    for entry_id, entry in self.entries(own.key, own.field).items()
                    if entry.time < own.time and shape_of(entry, own.field) == shape_of(own, own.field)
                ]
        return self._edit(None, hidden) if hidden else []

    def _edit(self, added: Entry | None, removed: list[EntryId]) -> list[Edit]:
        """Add and remove entries in the name of this node, and return the edits."""
        edits = list[Edit]()
        for first in range(0, max(1, len(removed)), MAX_REMOVED):
            number = self.versions.get(self.author, 0) + 1
            edit = Edit(self.author, number, added if first == 0 else None, tuple(removed[first : first + MAX_REMOVED]))
            self._apply(edit)
            edits.append(edit)

        self._report_changes()
        return edits

    def _plan(self, change: ValueChange, time: int, *, by_client: bool) -> tuple[Entry | None, Entries]:
        """Compute the entry that a change adds, if any, and the entries that it removes. Nothing is modified."""
        key = change.key
        field = change.field
        kind = change.kind
        payload = change.payload
        entry_time = 0

        if change.action == "delete" and (not by_client or (field and kind == "map")):
            return None, dict(self.entries(key, field))  # of all kinds
        found = self._find_item(key, field, payload) if kind == "set" and payload else self.entries(key, field)
        replaced = {each: entry for each, entry in found.items() if entry.kind_under(field) == kind}
        if change.action == "delete":
            return None, replaced

        if kind == "set" and change.action == "add":
            replaced = {each: entry for each, entry in replaced.items() if entry.payload == payload}
        elif kind == "set":
            item = self._comparable(payload)
            replaced = {each: entry for each, entry in replaced.items() if self._comparable(entry.payload) == item}
        elif kind == "register":
            # The new value has to be later than those that it replaces, even if the clock of this node is behind.
            entry_time = max(time, *(entry.time + 1 for entry in replaced.values()), 0)
        elif kind == "counter":
            # A node replaces only its own sum. If two nodes both took over the same entry, it would count twice.
            replaced = {(author, number): entry for (author, number), entry in replaced.items() if author == self.author}
            total = sum_of(replaced) + change.amount
            if abs(total) >= MAX_COUNT:
                raise UsageError(f"the counter {field or key!r} cannot have more than 64 bits")
            payload = pack(total)

        by_client = by_client and all(entry.by_client for entry in replaced.values())
        return Entry(key, field, kind, payload, entry_time, by_client) if change.action == "add" else None, replaced

    def _find_item(self, key: str, field: str, item: bytes) -> Entries:
        """The entries of a set that may contain an encoded item. The caller has to compare them with the item."""
        entries = self.entries(key, field)
        if len(entries) <= MAX_SCANNED:
            return entries
        if (key, field) not in self._indexes:
            self._indexes[key, field] = ItemIndex(entries, self._comparable)
        return {each: entries[each] for each in self._indexes[key, field].find(item)}

    def receive(self, edits: Iterable[Edit]) -> bool:
        """Apply ``edits`` from other nodes. Returns False if an edit was skipped because the edit before it is missing."""
        complete = True
        for edit in edits:
            if edit.author in self._forgotten:
                continue
            known = self.versions.get(edit.author, 0)
            if edit.number == known + 1:
                self._apply(edit)
            complete = complete and edit.number <= known + 1
        self._report_changes()
        return complete

    def _apply(self, edit: Edit) -> None:
        for removed in edit.removed:
            self._remove(removed)
            if not _covers(self.versions, removed):
                self._removed.add(removed)
        if edit.added is not None:
            self._add((edit.author, edit.number), edit.added)
        self.versions[edit.author] = edit.number
        self._history.append(edit)
        self._history_size += _size_of_edit(edit)
        while self._history_size > self.kept:
            self._history_size -= _size_of_edit(self._history.popleft())

    def _add(self, entry_id: EntryId, entry: Entry) -> None:
        self._changed_values.update(_places_of(entry))  # in any case, so that the store gets the new versions

        # The removal of an entry can arrive before the entry, because only the edits of one author are ordered.
        if entry_id in self._removed:
            self._removed.remove(entry_id)
            return

        self._all[entry_id] = entry
        self._memory += _memory(entry)
        for place in _places_of(entry):
            entries = self._entries.setdefault(place, {})
            entries[entry_id] = entry
            if place in self._indexes:
                self._indexes[place].add(entry_id, entry)
            if place in self._journals:
                self._journals[place].record(entry_id, entry)
            elif len(entries) > SMALL:
                self._journals[place] = ValueJournal(entries, place[1])

    def _remove(self, entry_id: EntryId) -> None:
        entry = self._all.pop(entry_id, None)
        if entry is None:
            return

        self._memory -= _memory(entry)
        for place in _places_of(entry):
            self._changed_values.add(place)
            del self._entries[place][entry_id]
            if place in self._indexes:
                self._indexes[place].remove(entry_id)
            if place in self._journals:
                self._journals[place].record(entry_id, entry)

            if not self._entries[place]:
                del self._entries[place]
                self._indexes.pop(place, None)
                self._journals.pop(place, None)

    def _report_changes(self) -> None:
        changed, self._changed_values = self._changed_values, set()
        for key, field in sorted(changed):
            self._changed(key, field)

    # --- Comparison with other nodes ----------------------------------------------------------------------------------

    def lacks(self, versions: VersionMap) -> bool:
        """Whether another node's version vector ``versions`` covers changes that this copy does not have."""
        return any(
            number > self.versions.get(author, 0) and author not in self._forgotten for author, number in versions.items()
        )

    def versions_for(self, others: VersionMap) -> VersionMap:
        """The version vector to send in reply to a node that has sent the version vector ``others``.

        It is this node's vector. For removed members that this node has dropped from it, the numbers are copied from
        ``others``.
        """
        # Without these numbers, the other node would wait for this node to confirm the changes of the removed members.
        return {author: number for author, number in others.items() if author in self._forgotten} | self.versions

    def missing_at(self, versions: VersionMap, part: int) -> Iterable[Message]:
        """Yield the messages that bring another node up to date: the edits that it lacks, or a snapshot if they are gone.

        Parameters:
            versions: the version vector of that node.
            part: size in bytes, after which the next message starts.
        """
        count = sum(max(0, number - versions.get(author, 0)) for author, number in self.versions.items())
        newest = (  # without the edits of forgotten authors
            edit
            for edit in reversed(self._history)
            if edit.author in self.versions and edit.number > versions.get(edit.author, 0)
        )
        missing = list(islice(newest, count))
        if len(missing) == count:
            yield from edits_in_parts(reversed(missing), part, confirm=True)
            return
        parts = list(split(self._all.items(), part, lambda item: size_of(item[1]))) or [()]
        versions = dict(self.versions)  # they may change before the last part is sent
        removed = self.removed
        self._last_state = number = self._last_state + 1
        for index, some in enumerate(parts[:-1]):
            yield StatePart(number, index, some)
        yield StatePart(number, len(parts) - 1, parts[-1], versions, removed)

    def receive_part(self, sender: int, part: StatePart) -> None:
        """Collect one part of another node's snapshot of all values. After the last part, merge the snapshot."""
        if part.index == 0:
            self._parts = []
            self._transfer = (sender, part.number)
        if (sender, part.number) != self._transfer or part.index != len(self._parts):
            return  # a part was lost, or the copy of another node arrives: the next comparison starts again
        self._parts.append(part)
        # Merge only a complete copy. Otherwise, a lost part could leave an entry on one node that no comparison finds.
        if part.versions is not None:
            entries = dict(item for each in self._parts for item in each.entries)
            self._parts = []
            self.merge(entries, part.versions, part.removed)

    def merge(self, entries: Entries, versions: VersionMap, removed: Iterable[EntryId]) -> None:
        """Merge another copy. An entry is removed here if the other copy has had it, and does not have it any more.

        Parameters:
            entries: all entries of the other copy.
            versions: its version vector.
            removed: the ids of entries whose removal has reached the other copy before the entries themselves.
        """
        for entry_id, entry in entries.items():
            is_new = entry_id not in self._all and entry_id not in self._removed and not _covers(self.versions, entry_id)
            if is_new and entry_id[0] not in self._forgotten:
                self._add(entry_id, entry)
        removed_there = [each for each in self._all if _covers(versions, each) and each not in entries]
        for entry_id in (*removed_there, *removed):
            self._remove(entry_id)
        for author, number in versions.items():
            if author not in self._forgotten:
                self.versions[author] = max(number, self.versions.get(author, 0))
        self._removed = {each for each in (*self._removed, *removed) if not _covers(self.versions, each)}
        self._clear_history()  # it has a gap
        self._report_changes()

    def unused_authors(self) -> set[int]:
        """The uids of other nodes that have changed values, but whose entries have all been removed or replaced since."""
        return self.versions.keys() - {author for author, _ in self._all} - {self.author}

    def forget_authors(self, authors: Iterable[int]) -> None:
        """Drop the uids of removed members from the version vector, and ignore their edits from now on."""
        for author in authors:
            del self.versions[author]
            self._forgotten[author] = None
        while len(self._forgotten) > KEPT_AUTHORS:
            del self._forgotten[next(iter(self._forgotten))]

    def clear(self) -> None:
        """Drop all values. Called when this node rejoins after so long that its copy could bring deleted items back."""
        for entry_id in list(self._all):
            self._remove(entry_id)
        self.versions = {}
        self._removed.clear()
        self._clear_history()
        self._report_changes()

    def _clear_history(self) -> None:
        self._history.clear()
        self._history_size = 0


def edits_in_parts(edits: Iterable[Edit], part: int, *, confirm: bool) -> Iterator[Edits]:
    """Put edits into messages of about ``part`` bytes. With ``confirm``, the last message requests a confirmation."""
    parts = list(split(edits, part, _size_of_edit))
    for index, some in enumerate(parts):
        yield Edits(some, confirm=confirm and index == len(parts) - 1)


def split[T](items: Iterable[T], max_bytes: int, size_of: Callable[[T], int]) -> Iterator[tuple[T, ...]]:
    """Split items into parts of at most ``max_bytes`` bytes. A larger item is a part of its own."""
    part = list[T]()
    total = 0
    for item in items:
        size = size_of(item)
        if part and total + size > max_bytes:
            yield tuple(part)
            part = []
            total = 0
        part.append(item)
        total += size
    if part:
        yield tuple(part)


def _size_of_edit(edit: Edit) -> int:
    return 32 + (size_of(edit.added) if edit.added else 0) + 16 * len(edit.removed)


def _places_of(entry: Entry) -> tuple[Place, ...]:
    """The key and field of the value that contains an entry, and of the map around that value, if there is one."""
    return ((entry.key, entry.field), (entry.key, "")) if entry.field else ((entry.key, ""),)


def _memory(entry: Entry) -> int:
    """The approximate memory of an entry in bytes."""
    return 500 + size_of(entry)


def _covers(versions: VersionMap, entry_id: EntryId) -> bool:
    """Whether the version vector ``versions`` includes the change that has added an entry."""
    author, number = entry_id
    return number <= versions.get(author, 0)
