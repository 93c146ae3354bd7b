"""The changes of one durable actor, from the end of a handler until their commit. There is no I/O here."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from casty_trio._actors.reply_slot import ReplySlot
from casty_trio._durable.engine.transactions.outcome import Outcome
from casty_trio._stores.records import UNCHANGED, StateClaim, StateCommit, StoredState

MAX_SHARED_BYTES: Final = 8 * 1024 * 1024
"""The maximum bytes that one commit takes from an actor's pending changes, not counting the oldest change.

A larger commit could reach the time limit of the store in each attempt, although each change alone would pass.
"""


def combine(changes: list[Outcome]) -> Outcome:
    """Combine the outcomes of one commit: all events and messages, and the last state and timers."""
    if len(changes) == 1:
        return changes[0]

    total = Outcome(changes[-1].revision, erases_until=changes[0].erases_until)
    events: list[bytes] = []
    tags: list[tuple[str, ...]] = []
    for change in changes:
        if change.state_revision != UNCHANGED:
            total.state = change.state
            total.state_revision = change.state_revision
            total.index = change.index
        events += change.events
        tags += change.tags
        total.messages += change.messages
        total.timers |= change.timers
        total.handled += change.handled
        total.failed += change.failed
        total.replies += change.replies
    total.events = tuple(events)
    total.tags = tuple(tags)
    return total


class PendingCommits(list[Outcome]):
    """The changes of one actor that are not stored yet, the oldest one first.

    It is a list, because each message needs its length. Change it only through the methods of this class.

    Parameters:
        claim: the right to write.
        stored: the row that the claim has found.

    Attributes:
        revision: revision of the newest change.
        loaded_revision: revision that the claim has found.
        loaded_commit: number of the last commit that the claim has found.
        is_empty: whether the actor has its initial state after the newest change; see `StoredState.is_empty`.
        is_in_doubt: whether a commit has started, and its result is not known. If it has failed, renew the claim.
        is_lost: whether another owner has claimed the actor, or the store has refused a change for good.
    """

    def __init__(self, claim: StateClaim, stored: StoredState) -> None:
        super().__init__()
        self.use_claim(claim, stored)
        self.is_in_doubt: bool = False
        self.is_lost: bool = False
        self._number = 0  # of the current commit
        self._sent = 0  # the number of changes in the current commit
        self._singles = 0  # the number of changes that get a commit of their own; see `refused`

    def use_claim(self, claim: StateClaim, stored: StoredState) -> None:
        """Use ``claim`` for further commits, and continue from the revision of the claimed row ``stored``.

        Call this only when all changes are stored.
        """
        self.claim: StateClaim = claim
        self.revision: int = stored.revision
        self.loaded_revision: int = stored.revision
        self.loaded_commit: int = stored.last_commit
        self.is_empty: bool = stored.is_empty
        self._last_commit = stored.last_commit

    def add(self, change: Outcome) -> None:
        """Append a change, and update `revision` and `is_empty`."""
        self.append(change)
        if change.revision != self.revision:
            self.is_empty = change.state is None and change.state_revision == change.revision
        self.revision = change.revision

    def drop_snapshots(self) -> bool:
        """Remove the snapshots from the changes. Returns whether there were any."""
        changes = [change for change in self if change.has_snapshot]
        for change in changes:
            change.state = None
            change.state_revision = UNCHANGED
            change.has_snapshot = False
        return bool(changes)

    def next_commit(self, at: float, number: int) -> StateCommit:
        """Combine the oldest changes into the next commit, which counts as in doubt until the store replies.

        A change that erases the actor's events and messages is never combined with older changes.

        Parameters:
            at: time in seconds since 1970.
            number: number of the commit, from `StoreCalls.next_number`.
        """
        changes = self[:1]
        size = 0
        for change in self[1:]:
            size += change.added_bytes
            if self._singles or change.erases_until or size > MAX_SHARED_BYTES:
                break
            changes.append(change)
        self._number = number
        self._sent = len(changes)
        self.is_in_doubt = True
        change = combine(changes)
        return StateCommit(
            self.claim,
            change.revision,
            number,
            change.state,
            change.state_revision,
            events=change.events,
            tags=change.tags,
            at=at,
            messages=(*change.messages, *filter(None, change.timers.values())),
            handled=tuple(change.handled),
            failed=tuple(change.failed),
            cancelled=tuple(change.timers),
            replies=tuple(change.replies),
            last_commit=self._last_commit,
            cancels_timers=any(each.cancels_timers for each in changes),
            erases_until=change.erases_until,
            index=change.index,
        )

    def accepted(self) -> list[Outcome]:
        """Remove and return the changes of the current commit, after the store has accepted it."""
        changes = self[: self._sent]
        del self[: self._sent]
        self._last_commit = self._number
        self.is_in_doubt = False
        self._singles = max(0, self._singles - 1)
        return changes

    def refused(self, *, was_alone: bool) -> None:
        """Record that the store has refused the data of the current commit, which has had no effect.

        ``was_alone`` is whether the transaction had no commits of other actors. If so, the changes of the refused commit are
        next committed one by one, to find the change that the store refuses.
        """
        self.is_in_doubt = False
        if was_alone:
            self._singles = max(self._singles, self._sent)

    def renewed_claim(self) -> StateClaim:
        """Return a claim with a new number, to resolve a commit in doubt. Repeated calls return the same claim.

        Once the store has written this claim, the commit can no longer take effect. The claimed row shows whether the commit
        was stored before.
        """
        # With ``previous``, the store refuses it if another owner has the row. Otherwise, an old owner could stop the
        # current one.
        return replace(self.claim, number=self._number, previous=self.claim.number)

    def reclaimed(self, stored: StoredState | None) -> list[Outcome]:
        """Decide whether a commit in doubt has taken effect, from the row that the renewed claim has found.

        Parameters:
            stored: the row that the claim has found; None if the store has refused the claim.

        Returns:
            The changes of the commit if it has taken effect. Otherwise, the list is empty, and the changes stay pending. If
            another owner has taken the row, `is_lost` is set.
        """
        self.claim = replace(self.claim, number=self._number)
        self.is_in_doubt = False
        if stored is not None and stored.last_commit == self._number:
            return self.accepted()
        self.is_lost = stored is None or stored.last_commit != self._last_commit
        return []

    def sent_asks(self) -> list[ReplySlot]:
        """Return the asks whose changes are in the commit that was last sent to the store.

        If that commit is in doubt, only these asks may have taken effect.
        """
        return [change.asks[0] for change in self[: self._sent] if change.is_caused_by_ask]

    def told(self) -> Iterator[tuple[object, tuple[int, int] | None]]:
        """Yield each tell whose effects are not committed yet, as ``(message, commits)``.

        ``commits`` is usually None. If the tell's commit is in doubt, it has the number of that commit and the number of the
        last confirmed commit.
        """
        for place, change in enumerate(self):
            commits = (self._number, self._last_commit) if self.is_in_doubt and place < self._sent else None
            yield from ((message, commits) for message in change.told)

    def lose(self) -> list[Outcome]:
        """Mark the actor as unable to commit, and remove and return all its unstored changes."""
        changes = self.copy()
        self.is_lost = True
        self.clear()
        return changes
