"""A registry with more entries than one message takes. It consists of *pages*, and each page is a `Registry`.

Each page is replicated by itself, so a repair sends one page and not all entries. A node adds a page when its bucket in the
other pages is full. From then on, each message says how many pages exist, so that a new member waits for all of them.
"""

from collections.abc import Callable, Iterable
from functools import partial

from casty_trio._base.errors import ProtocolError
from casty_trio._cluster.receptionist.registry import Message, PageMessage, Registry, RegistryEntry


class PagedRegistry:
    """Has the parameters and methods of `Registry`, and room for ``max_pages`` times its entries. ``now`` is a clock."""

    def __init__(
        self,
        uid: int,
        interval: float,
        send: Callable[[int, Message | PageMessage], None],
        changed: Callable[[tuple[str, ...]], None],
        *,
        now: Callable[[], float],
        max_pages: int,
    ) -> None:
        self.uid: int = uid
        self._interval = interval
        self._send = send
        self._changed = changed
        self._now = now
        self._max_pages = max_pages
        self._members: tuple[int, ...] = ()
        self._pages: list[Registry] = []
        self._add_page()

    def _add_page(self) -> None:
        page = Registry(self.uid, self._interval, partial(self._send_for_page, len(self._pages)), self._changed)
        self._pages.append(page)
        page.set_members(self._now(), self._members)

    def _send_for_page(self, number: int, uid: int, message: Message) -> None:
        count = len(self._pages)
        self._send(uid, message if count == 1 else PageMessage(number, count, message))

    @property
    def own(self) -> tuple[RegistryEntry, ...]:
        return tuple(entry for page in self._pages for entry in page.own)

    @property
    def has_unsent(self) -> bool:
        return any(page.has_unsent for page in self._pages)

    @property
    def awaited(self) -> set[int]:
        return {uid for page in self._pages for uid in page.awaited}

    @property
    def next_wakeup(self) -> float:
        return min(page.next_wakeup for page in self._pages)

    def groups(self, key: str) -> list[tuple[tuple[str, int], list[RegistryEntry]]]:
        """The items of `Registry.groups` of all pages. So the same group and node may occur several times."""
        return [item for page in self._pages for item in page.groups(key).items()]

    def remote_entries(self, key: str) -> Iterable[tuple[int, RegistryEntry]]:
        # An entry that was removed and added again may be in two pages for a moment. Its actor must get one copy.
        return {entry: None for page in self._pages for entry in page.remote_entries(key)}

    def entries_of(self, uid: int) -> list[RegistryEntry]:
        return [entry for page in self._pages for entry in page.entries_of(uid)]

    def remote_keys(self) -> tuple[str, ...]:
        return tuple(key for page in self._pages for key in page.remote_keys())

    def has_remote(self, uid: int, path: str, incarnation: int) -> bool:
        return any(page.has_remote(uid, path, incarnation) for page in self._pages)

    def check_room(self, entry: RegistryEntry) -> None:
        self._page_for(entry).check_room(entry, self._max_pages)

    def _page_for(self, entry: RegistryEntry) -> Registry:
        """The first page with room for an entry, which may be a new one. If all are full, the last page refuses it."""
        size = entry.size
        for page in self._pages:
            if page.has_room(size):
                return page
        if len(self._pages) < self._max_pages:
            self._add_page()
        return self._pages[-1]

    def add(self, entry: RegistryEntry) -> None:
        if not any(entry in page for page in self._pages):
            page = self._page_for(entry)
            page.check_room(entry, self._max_pages)
            page.add(entry)

    def remove(self, entry: RegistryEntry) -> None:
        for page in self._pages:
            page.remove(entry)

    def flush(self) -> None:
        for page in self._pages:
            page.flush()

    def set_members(self, now: float, uids: Iterable[int]) -> None:
        self._members = tuple(uids)
        for page in self._pages:
            page.set_members(now, self._members)

    def connected(self, uid: int) -> None:
        for page in self._pages:
            page.connected(uid)

    def tick(self, now: float) -> None:
        for page in self._pages:
            page.tick(now)

    def receive(self, sender: int, message: Message | PageMessage) -> None:
        if not isinstance(message, PageMessage):
            self._pages[0].receive(sender, message)
            return

        if not message.number < message.count <= self._max_pages:
            raise ProtocolError(f"this registry has no page {message.number} of {message.count}")
        while len(self._pages) < message.count:
            self._add_page()
        self._pages[message.number].receive(sender, message.message)
