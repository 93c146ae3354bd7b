"""The contract between durable actors and the database that keeps their state.

`StateStore` is the interface. `stores.records` has the classes of the rows that it reads and writes. A store contains

- one row for each actor,
- one row for each event of an event-sourced actor,
- one row for each indexed field of a state,
- one row for each *item* of an actor: a key with a value, for data that is too large for its state, such as a queue,
- one row for each message that waits for an actor: from another durable actor, or from its own timer.

A *claim* keeps out previous owners, such as a node that was paused. Each load of an actor writes a new random number into
its row, and every commit has to name this number. So the store refuses all commits of the previous owner after another node
has loaded the actor.
"""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from hashlib import blake2b
from itertools import takewhile
from queue import SimpleQueue
from socket import socket, socketpair  # noqa: TID251 - for the thread of a database, which simulations refuse
from typing import Any, ClassVar, Final, Generic, LiteralString, Protocol, TypeAlias, TypeVar

import anyio
import msgspec
from anyio.lowlevel import checkpoint, current_token
from msgspec.structs import replace
from outcome import Outcome, capture

from casty_trio.actors.tracing_switch import untraced
from casty_trio.env import RealEnv, default_env, start_thread
from casty_trio.errors import UsageError
from casty_trio.model.member_table import MemberChange, MemberRow, MemberStore, MemberTable
from casty_trio.serialization.type_names import message
from casty_trio.stores.age import AGE_COUNTER
from casty_trio.stores.state_index import (
    IndexValues,
    StatePage,
    StateQuery,
    UnindexedState,
    field_list,
    find_states,
    find_unindexed,
)

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

MAX_KEY_BYTES: Final = 1_000
"""The length of ids and tags in UTF-8. PostgreSQL has no index for texts of more than 2 704 bytes."""

MAX_BLOCKING_FAILURES: Final = 2
"""Failures after which a stored message still holds back all later ones. After more, it is *postponed* until its next
attempt, and holds back only the later messages of its sender."""

MAX_ATTEMPTS: Final = 2
"""Recorded attempts that have not ended, after which a message is set aside; see `durable.poison_messages`."""

MessageId: TypeAlias = int | str
"""The position of a stored message, or the id of an ask."""

MAX_RETRY_DELAY: Final = 300.0
"""The longest `FailedMessage.retry_in`, in seconds. A corrected program waits at most so long for a message."""

MAX_PAUSE: Final = MAX_RETRY_DELAY + 1
"""Seconds. If a failed message is due still later, the clock of the store has jumped back, and the message is due now."""

MAX_IDS: Final = 10_000
"""The largest number of remembered entities that one statement reads. Durable actors wait meanwhile."""


def is_storable(key: str) -> bool:
    """Whether stores can keep an id or a tag."""
    try:
        return "\0" not in key and len(key.encode()) <= MAX_KEY_BYTES
    except (TypeError, AttributeError, UnicodeEncodeError):  # no text, or one with half a character
        return False


def check_key(path: str, what: str, key: str, error: type[UsageError] = UsageError) -> None:
    """Check an id or a tag.

    Raises:
        UsageError: stores cannot keep it. ``error`` may be a subclass.
    """
    if not is_storable(key):
        shown = ascii(key if len(repr(key)) < 100 else f"{str(key)[:100]}...")
        raise error(f"{path}: {what} {shown} cannot be stored: use at most {MAX_KEY_BYTES} bytes without NUL characters")


class StateClaim(msgspec.Struct, frozen=True):
    """The right to write the state of one actor, or to change which entities of one shard are running.

    Attributes:
        kind: name of the sharded type; empty for an actor that is no entity; ``<type>/running`` for a shard. Kinds
            with a slash belong to the system, and their rows are never removed.
        entity_id: id of the entity, or of the actor. Ids and tags have at most 1 000 bytes in UTF-8, and no NUL characters.
            For a shard, it is the number of the shard and the number of shards.
        number: random number that every commit has to name.
        cluster: id of the cluster; 0 without one.
        token: fencing token of the owner, two numbers of 64 bits. In the same cluster, an earlier owner cannot claim again.
        previous: number of the claim that this one renews; 0 if the owner is new. See `StateStore.claim`.
        member: uid of the node that needs a row in the `MemberTable` for this claim and its commits; 0 if none does.
    """

    kind: str
    entity_id: str
    number: int
    cluster: int = 0
    token: tuple[int, int] = (0, 0)
    previous: int = 0
    member: int = 0


class StoredState(msgspec.Struct, frozen=True):
    """The row of an actor, as a claim finds it.

    Attributes:
        revision: number of the last change. It continues after a deletion. A new row starts at the highest revision that
            `StateStore.remove_empty` has ever removed, so the revisions of an id never repeat.
        last_commit: number of the last commit; 0 if there was none.
        state: encoded state; None if there is none, or if it was deleted.
        state_revision: revision to which ``state`` belongs. Later events have to be replayed.
        has_messages: whether stored messages wait for the actor. Only `StateStore.claim` sets it.
        interrupted: whether messages wait, and the previous claim was not released. Then one of them may have ended the
            process of the previous owner. Only `StateStore.claim` sets it.
    """

    revision: int = 0
    last_commit: int = 0
    state: bytes | None = None
    state_revision: int = 0
    has_messages: bool = False
    interrupted: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether the actor has its initial state: it has never stored another one, or it was deleted."""
        return self.state is None and self.state_revision == self.revision


class Deletion(msgspec.Struct, frozen=True):
    """The notice that `StateStore.delete` has deleted an actor that a node may still have in its memory.

    Attributes:
        position: number of the notice.
        kind: see `StateClaim`.
        entity_id: see `StateClaim`.
        revision: revision of the row after the deletion; 0 if there is no row.
    """

    position: int
    kind: str
    entity_id: str
    revision: int


class StoredMessage(msgspec.Struct, frozen=True):
    """A message that waits in the store for an actor.

    Attributes:
        kind: see `StateClaim`.
        entity_id: see `StateClaim`.
        message: the encoded message.
        name: name of the timer that has sent it; empty for a message of another actor.
        delay: seconds until the timer fires. After a failure of the handler: until the next attempt. The store counts them
            from the commit, by its own clock, because the clocks of nodes differ. A new timer that is overdue has a
            negative delay.
        position: number of the message among all in the store, in the order of one sender's commits; 0 for a new one.
        failures: how often its handler has failed.
        attempts: see `StateStore.record_attempts`.
        error: the last failure of its handler, or the reason for which it is set aside; empty if there is none.
        is_set_aside: whether its actor does not get it again, until an operator retries it.
        due: only for a new timer: the time at which it fires, by `StateStore.current_time`. It replaces ``delay``.
    """

    kind: str
    entity_id: str
    message: bytes
    name: str = ""
    delay: float = 0.0
    position: int = 0
    failures: int = 0
    attempts: int = 0
    error: str = ""
    is_set_aside: bool = False
    due: float | None = None

    @property
    def has_failed(self) -> bool:
        """Whether it is tried again after a failure, or is set aside."""
        return self.failures > 0 or self.is_set_aside

    @property
    def is_blocking(self) -> bool:
        """Whether all later messages and timers of its actor wait for its next attempt."""
        return self.delay > 0 and 0 < self.failures <= MAX_BLOCKING_FAILURES

    @property
    def is_future(self) -> bool:
        """Whether this is a timer that has not fired yet, or that is postponed."""
        return bool(self.name) and self.delay > 0 and not self.is_blocking


class FailedMessage(msgspec.Struct, frozen=True):
    """A stored message whose handler has failed; a part of a `StateCommit`.

    Attributes:
        position: see `StoredMessage`.
        retry_in: seconds from the commit until the next attempt, at most 300. None sets the message aside.
        error: the new `StoredMessage.error`, without NUL characters.
    """

    position: int
    retry_in: float | None
    error: str = ""


class DueMessage(msgspec.Struct, frozen=True):
    """A stored message that is due, without its content.

    Attributes:
        kind: see `StateClaim`.
        entity_id: see `StateClaim`.
        due: the time from which it is due, in the form of the database.
        position: see `StoredMessage`.
        is_held: whether it waits for a postponed message of its sender; see `StateStore.messages`.
    """

    kind: str
    entity_id: str
    due: Any
    position: int
    is_held: bool = False


class StoredReply(msgspec.Struct, frozen=True):
    """The reply to an ask that has taken effect. It keeps the ask from being handled again.

    Attributes:
        ask_id: id of the ask.
        reply: the encoded reply; empty if it is not known.
        keep: seconds of the age counter after the commit at which the reply begins to age.
        message: position of a stored message, or 0. The reply stays as long as this message, also if that is set aside.
        replaces: whether it replaces a stored reply with this id. Otherwise, such a reply refuses the commit.
    """

    ask_id: str
    reply: bytes
    keep: int = 0
    message: int = 0
    replaces: bool = False


UNCHANGED: Final = -1
"""The ``state_revision`` of a commit that leaves the stored state as it is. It may contain events, messages or timers."""

LAST_POSITION: Final = 2**63 - 1
"""No stored message has a higher position."""

NO_MESSAGES: Final = -1
"""The ``erases_until`` that keeps all waiting messages, because no stored message has such a low position."""


class StateCommit(msgspec.Struct, frozen=True):
    """The changes of one actor that are stored together.

    Attributes:
        claim: right to write.
        revision: revision after this commit. It is the previous one if neither state nor events change, and always 1 for
            shared data.
        number: random number of the commit. The row of the actor keeps it, see `StoredState.last_commit`.
        state: new encoded state; None deletes the state, unless ``state_revision`` is -1.
        state_revision: revision to which ``state`` belongs; -1 if the commit leaves the stored state as it is.
        events: new events. The last one has the number ``revision``, and the others precede it without a gap.
        tags: for each event, the tags under which `StateStore.events` finds it.
        at: time of the changes, in seconds since 1970.
        messages: new messages for this and other actors. This actor is their sender.
        handled: positions of messages for this actor that it has handled. They are deleted. Messages of other actors stay: a
            database may use positions again after it has lost some messages.
        failed: messages for this actor whose handler has failed, each at most once. They count one failure more.
        replies: the replies to asks. The commit is refused if the store already has a reply to one of these asks,
            unless the new one replaces it.
        cancelled: names of timers that were cancelled or set. Their messages are deleted before ``messages`` are added.
        started: ids of entities that `StateStore.running` returns from now on; only in commits of a shard, with revision 0.
        stopped: ids of entities that it does not return any more.
        last_commit: the `StoredState.last_commit` that the owner knows. The row has another one if the database has lost
            commits. -1 accepts any: for shared data and the ids of a shard.
        cancels_timers: whether all timers of the actor are deleted before ``messages`` are added.
        erases_until: if it is not 0, the commit first erases the past of the actor. It deletes the events with their tags,
            the timers, the messages that are set aside, and the other messages up to this position. Earlier replies stay,
            so that their asks are not handled again. Of a long history, the commit may delete only the first 1 000 events:
            `StateStore.remove_empty` then deletes the others. The state, events and messages of the same commit are kept.
        index: names and values of the fields by which `StateStore.find` finds ``state``. They replace all previous ones,
            unless ``state_revision`` is -1. A name contains no white space, and a value has at most 16 bytes.
        has_private_events: whether ``events`` are *private*, as the journal of a workflow is. Private events have no tags
            and no place in the order of all events, so their commit need not wait for the commits of other actors.
            `StateStore.events` and `StateStore.last_position` ignore them. All other methods treat them like any event.
        items: the keys of items, each at most once, with their new values; None deletes an item. See `StateStore.items`.
    """

    claim: StateClaim
    revision: int
    number: int = 0
    state: bytes | None = None
    state_revision: int = UNCHANGED
    events: tuple[bytes, ...] = ()
    tags: tuple[tuple[str, ...], ...] = ()
    at: float = 0.0
    messages: tuple[StoredMessage, ...] = ()
    handled: tuple[int, ...] = ()
    failed: tuple[FailedMessage, ...] = ()
    cancelled: tuple[str, ...] = ()
    replies: tuple[StoredReply, ...] = ()
    started: tuple[str, ...] = ()
    stopped: tuple[str, ...] = ()
    last_commit: int = -1
    cancels_timers: bool = False
    erases_until: int = 0
    index: IndexValues = ()
    has_private_events: bool = False
    items: tuple[tuple[bytes, bytes | None], ...] = ()

    @property
    def index_fields(self) -> str | None:
        """The sorted names in ``index``, with spaces between them; None if the commit has no state."""
        if self.state is None:
            return None
        return field_list(field for field, _ in self.index) if self.index else ""


class StoredEvent(msgspec.Struct, frozen=True):
    """One event in the store.

    Attributes:
        position: number of the event among all events of the store, in the order of the commits. There may be gaps.
            A private event has a negative number, which is unique but has no order; see `StateCommit.has_private_events`.
        kind: see `StateClaim`.
        entity_id: see `StateClaim`.
        revision: number of the event among those of its actor, from 1. A deletion of the state leaves a gap.
        at: time of the commit, in seconds since 1970.
        event: the encoded event.
    """

    position: int
    kind: str
    entity_id: str
    revision: int
    at: float
    event: bytes


@message("casty_trio.StoredHistory")
class StoredHistory(msgspec.Struct, frozen=True):
    """The next events of one actor, and what a reader needs to notice that some are missing. All is read at one moment.

    Attributes:
        events: the revisions and the encoded events, in order.
        revision: see `StoredState`. Without a row, the revision at which a new row would start.
        origin: the revision at which the row has started. A removed row of the actor may have had events up to it.
        deleted: the highest revision of an event that was deleted or erased since the row has started; 0 for none.
        is_empty: see `StoredState.is_empty`; also true without a row.
    """

    events: tuple[tuple[int, bytes], ...]
    revision: int
    origin: int
    deleted: int
    is_empty: bool


class CoveredEvent(msgspec.Struct, frozen=True):
    """An event that its actor does not need to start, without its content. The attributes are those of `StoredEvent`."""

    position: int
    entity_id: str
    at: float


class StateSummary(msgspec.Struct, frozen=True):
    """One actor in the list of `StateStore.states`. ``size`` is the length of its state in bytes."""

    kind: str
    entity_id: str
    revision: int
    size: int


class StateStore(MemberStore):
    """A database for the state of durable actors.

    Pass it to a system as ``store=``. `SqliteStore` needs no server and serves all nodes of one machine; `PostgresStore`
    serves a cluster. Implement this class for another database, and test it with
    `casty_trio.testing.check_state_store`.

    A method that fails raises an exception. The store is then *unavailable*: the system repeats the call with growing
    delays, and the actors wait for as long as it takes. After a failed `commit`, nobody knows whether it took effect: the
    system renews the claims of the actors, and finds out. Only errors about the data are different; see `is_refusal`.

    Several tasks call the methods at the same time, also `open` and `close` while other calls run. Any call may be
    cancelled, for example because it takes a minute. `claim` and `commit` get at most 1 000 entries; those of a commit
    rarely have more than 16 MiB together.

    Ids, tags and names are compared byte by byte: ``ann`` and ``Ann`` are two actors.

    If the database is a server, send it each transaction in one message. A node may be paused between two messages. Then its
    locks would keep out the next owner of its entities. `check_state_store` cannot test this.

    The methods run on the event loop of the system. Use anyio to support both Trio and asyncio.

    The records are msgspec structs: copy them with `msgspec.structs.replace`. In a simulation, a store takes the time from
    `anyio.current_time`.
    """

    @abstractmethod
    async def open(self) -> str:
        """Connect, create missing tables, and return the id of the database: a random text that was stored with them.

        The system calls this first, and again whenever the store was unavailable. If the id has changed since, the system
        waits until the previous database is back.
        """

    async def open_read_only(self) -> str:
        """Like `open`, for a program that only reads. It creates and changes nothing; by default, it calls `open`.

        Raises:
            StoreLayoutError: the tables are missing, or have another layout.
        """
        return await self.open()

    @abstractmethod
    async def close(self) -> None:
        """Disconnect. `open` may be called again."""

    async def servers(self) -> Sequence[str]:
        """Return the hosts of the database; by default none, which means that it is on this machine.

        A node without ``host=`` uses the address from which it reaches these hosts. It calls this before `open`.
        """
        await checkpoint()
        return ()

    def duplicate(self) -> StateStore | None:
        """Return a new, closed store for the same database; by default None, which means that there is none.

        While a handler blocks the event loop, another thread calls this method. It then uses the new store in a new event
        loop of the same kind, to record the message. Without it, such a message blocks three nodes instead of one.

        Clients read the members through a duplicate, too. Without one, they open and close the store itself.
        """
        return None

    def is_refusal(self, error: Exception) -> bool:
        """Whether an exception of a method means that the database refuses the data of the call; by default False.

        Examples are a value that is too large, a violated constraint, and a damaged row. The call must have had no effect.
        The system finds the actor that is concerned, and stops it after three attempts.

        Return False if waiting may help: for lock timeouts, deadlocks, serialization failures, statement timeouts, full
        disks, read-only servers, lost connections, and all unknown errors.
        """
        return False

    def explain_delay(self) -> str:
        """Return the reason why the current call takes long, for the log; by default empty, which means unknown."""
        return ""

    @abstractmethod
    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        """Write the claims, at most one for each actor, and return the rows of the actors in the same order.

        A row is None if another owner has a greater token in the same cluster: then the claim was not written. Between two
        clusters, the last claim wins.

        A claim with a ``previous`` number is also refused if the row has neither this number nor the new one: then another
        owner has claimed it. The row has the new number if the system repeats a call that has taken effect. Such a claim
        creates no row: if there is none, it is refused.

        A claim with a ``member`` is refused if this node has no row in a `MemberTable`. So are the commits with this claim.
        """

    @abstractmethod
    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        """Store changes, at most one for each actor, in one transaction. Return for each whether it was accepted.

        A change is accepted if the row still has the number of its claim and its ``last_commit``, and none of its asks has a
        stored reply. The other changes have no effect.
        """

    @abstractmethod
    async def release(self, claims: Sequence[StateClaim]) -> None:
        """End the claims of actors that have stopped, if they are still valid. Delete the rows that have had no commit."""

    @abstractmethod
    async def replay(self, kind: str, entity_id: str, after: int, limit: int) -> list[StoredEvent]:
        """Return the next events of one actor after a revision, at most ``limit``."""

    @abstractmethod
    async def last_events(self, kind: str, entity_id: str, limit: int) -> list[StoredEvent]:
        """Return the last events of one actor that follow `StoredHistory.deleted`, the newest first, at most ``limit``."""

    @abstractmethod
    async def history(self, kind: str, entity_id: str, after: int, limit: int, size: int) -> StoredHistory:
        """Return the next events of one actor that follow a revision, and that follow `StoredHistory.deleted`.

        Parameters:
            kind: see `StateClaim`.
            entity_id: see `StateClaim`.
            after: the revision of the last event that the caller has; 0 for none.
            limit: the largest number of events.
            size: the largest sum of their lengths. The first event may be longer.
        """

    @abstractmethod
    async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
        """Return the next events of all actors after a position, at most ``limit``. Private events are left out.

        Positions are in the order of the commits: no event appears before one that a reader has already seen.

        Parameters:
            tag: only events with this tag; None for all events.
            after: position of the last event that the caller has seen; 0 for none.
            limit: the largest number of events.
        """

    @abstractmethod
    async def last_position(self) -> int:
        """Return the highest position of an event that is not private; 0 if there is none."""

    @abstractmethod
    async def covered_events(self, kind: str, ids: Sequence[str], limit: int) -> list[CoveredEvent]:
        """Return the first events of some actors up to their ``state_revision``, at most ``limit`` for each actor."""

    @abstractmethod
    async def delete_events(self, positions: Sequence[int]) -> int:
        """Delete at most 1 000 events with their tags. Returns how many there were. Positions are not used again.

        The same transaction raises `StoredHistory.deleted` of their actors.
        """

    @abstractmethod
    async def messages(self, keys: Sequence[tuple[str, str]], limit: int) -> list[StoredMessage]:
        """Return messages that wait for some actors, each given by its kind and id.

        For each actor, these are its first ``limit`` messages of other actors and fired timers, followed by the next
        ``limit`` timers that have not fired yet. Messages that are set aside are left out.

        Messages of other actors have the order of their positions, and timers that of their due times. A timer precedes a
        message only if it was set and was due before the message was stored. Two failures do not change this order. If the
        clock jumps back, messages of other actors stay due.

        After more than two failures, a message is *postponed* until it is due again. It is left out, and so are the later
        messages of its sender. A postponed timer counts as one that has not fired yet.
        """

    @abstractmethod
    async def post(self, messages: Sequence[StoredMessage]) -> None:
        """Add messages from outside any actor, in one transaction and in this order. None of them is a timer.

        All such messages count as those of one sender. A node finds them within about a second. After a failure they may
        have been stored, so a second call may double them.
        """

    async def move_outbox(self, limit: int) -> bool:
        """Turn the first committed rows of the outbox into messages as `post` does, and delete them in the same transaction.

        Only `SqliteStore` and `PostgresStore` have an outbox; see `casty_trio.sql.Outbox`. All nodes call this method each
        second. The messages keep the order of the rows, also if two nodes call it concurrently.

        Returns:
            Whether the call has ended at ``limit`` rows or at a limit of their size, so that more rows may wait.
        """
        await checkpoint()
        return False

    @abstractmethod
    async def current_time(self) -> float:
        """Return the time of the clock that counts the delays of timers, in seconds since any fixed moment."""

    @abstractmethod
    async def replies(self, ask_ids: Sequence[str]) -> list[bytes | None]:
        """Return the stored reply to each of up to 100 asks; None if there is none."""

    @abstractmethod
    async def forget_replies(self, age: float) -> None:
        """Delete the replies, and the attempts of asks, that are more than ``age`` seconds old by the age counter.

        See `StoredReply` for replies that stay longer. There may be millions of them, so do not read them all.
        """

    @abstractmethod
    async def advance_age(self, seen: int, seconds: int) -> int:
        """Raise the age counter to ``seen + seconds``, and return its current value. It starts at 0.

        Rows expire by this counter, because a wall clock may jump. The call changes nothing if the counter is higher
        already, or if it is lower than ``seen``, as after a restored backup.

        Parameters:
            seen: the value that an earlier call has returned.
            seconds: the time that has passed at least since that call; 0 only reads the counter.
        """

    @abstractmethod
    async def attempts(self, message: MessageId) -> int:
        """Return the last count of `record_attempts` for a stored message or an ask; 0 if there is none."""

    @abstractmethod
    async def record_attempts(self, claim: StateClaim, message: MessageId, count: int, error: str = "") -> None:
        """Store how many attempts to handle a message have begun and have not ended.

        Parameters:
            claim: the claim of the actor that handles the message. The call has no effect if the row has another cluster or
                token. The number does not matter: the same owner may have started the actor again.
            message: the position of a stored message for this actor, or the id of an ask.
            count: the number of attempts. A stored message with more than two is set aside.
            error: the new `StoredMessage.error`, if the message is set aside.
        """

    @abstractmethod
    async def take_messages(self, kind: str, entity_id: str, limit: int) -> list[StoredMessage]:
        """Delete and return the next messages for an entity that is not durable.

        The result contains those of `messages` that are due. A timer stays in the store until its time. There are timers
        if an earlier version of the entity was durable.
        """

    @abstractmethod
    async def waiting(self, after: DueMessage | None, limit: int) -> list[DueMessage]:
        """Return the next messages that are due, in the order of the times from which they are due.

        Messages of other actors are due even if the clock has jumped back to a time before their commit. All nodes call this
        method each second, so it must not read the timers that are due later.

        Parameters:
            after: the last message that the caller has seen, which may be deleted by now; None for none.
            limit: the largest number of messages.
        """

    @abstractmethod
    async def set_aside(self, after: int, limit: int) -> list[StoredMessage]:
        """Return the next messages that are set aside, after a position."""

    @abstractmethod
    async def count_set_aside(self, limit: int) -> int:
        """Count the messages that are set aside, up to a limit.

        All nodes call this method every five seconds, so it must not read the other messages.
        """

    @abstractmethod
    async def retrying(self, after: int, limit: int) -> list[StoredMessage]:
        """Return the next messages that have failed and are not set aside, after a position; see `list_messages`."""

    @abstractmethod
    async def count_retrying(self, limit: int) -> int:
        """Like `count_set_aside`, for the messages of `retrying`."""

    @abstractmethod
    async def list_messages(self, key: tuple[str, str] | None, after: int, limit: int) -> list[StoredMessage]:
        """Return the next stored messages after a position, with all timers and the messages that are set aside.

        The ``delay`` of a message that is due is negative: it shows for how long the message has been due.

        Parameters:
            key: kind and id of their recipient; None for all actors.
            after: position of the last message that the caller has seen; 0 for none.
            limit: the largest number of messages.
        """

    @abstractmethod
    async def resolve(self, position: int, *, retry: bool) -> bool:
        """Make a message due now that has failed or is set aside, or delete it. Returns whether there was one.

        A message that was set aside starts again without failures, attempts and error. Another one keeps them.
        """

    @abstractmethod
    async def running(self, kind: str, shards: Sequence[int], num_shards: int) -> list[list[str]]:
        """Return for each shard the ids of its remembered entities: those that were started and not stopped.

        ``kind`` is that of the claim, such as ``order/running``.

        The number of an entity's shard is ``zlib.crc32(entity_id.encode()) % num_shards``. The ids may come from commits of
        a time when the type had another number of shards.
        """

    @abstractmethod
    async def states(self, kind: str | None, after: tuple[str, str], limit: int) -> list[StateSummary]:
        """Return the next actors after a pair of kind and id, in any fixed order; None stands for all kinds.

        The first call has two empty texts, and each further one the last actor of the call before.
        """

    @abstractmethod
    async def read(self, kind: str, entity_id: str) -> StoredState | None:
        """Return the row of an actor without claiming it; None if there is none."""

    @abstractmethod
    async def items(self, kind: str, entity_id: str, starts: Sequence[bytes], limit: int) -> list[list[tuple[bytes, bytes]]]:
        """For each key in ``starts``, return the next items of an actor from this key on, in the order of the keys' bytes.

        An actor may have millions, so do not read more than ``limit`` for each key. Only `StateCommit.items` and `delete`
        remove items. A key has at most 1 100 bytes.
        """

    async def read_with_mail(self, kind: str, entity_id: str) -> tuple[StoredState | None, bool]:
        """Like `read`. Also return whether `messages` has one that is no timer, or the outbox has a row for the actor.

        If not, the row contains the effect of each message that was stored before this call and is not set aside or held.
        """
        has_mail = any(not message.name for message in await self.messages([(kind, entity_id)], 100))
        return await self.read(kind, entity_id), has_mail  # in this order, a commit between the two calls hides nothing

    @abstractmethod
    async def find(self, query: StateQuery) -> StatePage | None:
        """Return the next actors that have a state and match a query, in the order of the UTF-8 of their ids.

        The result is None if the index of any state of this kind lacks a field of the query. The store checks this in the
        same snapshot from which it reads the page. The call must not read all actors of the kind.
        """

    @abstractmethod
    async def unindexed(self, kind: str, fields: Sequence[str], after: str, limit: int) -> list[UnindexedState]:
        """Return the next actors after an id that have a state whose index lacks one of the fields, in the order of `find`.

        If the states are large, it may return fewer than ``limit``. Nodes call this method every few seconds, so it must not
        read the other actors.
        """

    @abstractmethod
    async def extend_index(self, kind: str, additions: Sequence[tuple[UnindexedState, IndexValues]]) -> None:
        """Add fields with their values to the indexes of some actors. Their other fields and their claims stay.

        The store skips an actor whose revision or fields have changed since `unindexed`. It may skip one that is locked.
        """

    @abstractmethod
    async def delete(self, kind: str, entity_id: str) -> bool:
        """Delete everything about an actor. Returns whether there was anything.

        This deletes its state and index, its id in `running`, and all that `StateCommit.erases_until` names, with all
        messages. It raises the revision by one, and sets ``state_revision`` to it and ``last_commit`` to 0. The claim ends.
        If there was nothing, the row and its claim stay as they are.

        If the row was claimed or the id was in `running`, the store adds a `Deletion`. The owner finds it within a second,
        and forgets the state.
        """

    @abstractmethod
    async def deletions(self, limit: int) -> list[Deletion]:
        """Return the deletions that no owner has confirmed, the newest first. All nodes call this method each second."""

    @abstractmethod
    async def confirm_deletion(self, position: int) -> None:
        """Remove a `Deletion`, because the owner of the actor has forgotten it."""

    @abstractmethod
    async def remove_empty(self, age: int, limit: int) -> int:
        """Remove old rows of actors that have their initial state and no events, and old notices of deletions.

        The age of a row begins anew with each claim, commit and deletion. It may also begin anew when this method finds that
        the actor has events. The method also deletes the events that commits have left; see `StateCommit.erases_until`.

        Parameters:
            age: a row is old after more than so many seconds of the age counter; see `advance_age`.
            limit: the largest number of rows that the call examines, and of notices.

        Returns:
            The number of rows that it has examined. If that is ``limit``, the system calls it again.
        """


# --- Databases with SQL -----------------------------------------------------------------------------------------------


def literal(statement: str) -> LiteralString:
    """Mark a constant statement as safe. Type checkers cannot see that, because it contains formatted numbers."""
    return statement  # pyright: ignore[reportReturnType] # see the docstring


IS_SET_ASIDE: Final = "set_aside = 1"

IS_RETRYING: Final = "failures > 0 AND set_aside = 0"
"""Indexes have this condition and `IS_SET_ASIDE`. SQLite uses them only for queries that have the same words."""


def channel_of(sender: StateClaim, message: StoredMessage) -> int | None:
    """The number that all messages from one actor to another one have in the column ``channel``; None for a timer."""
    if message.name:
        return None
    names = f"{sender.kind}\0{sender.entity_id}\0{message.kind}\0{message.entity_id}".encode(errors="replace")
    return int.from_bytes(blake2b(names, digest_size=8).digest(), signed=True)


OUTSIDE: Final = StateClaim("", "", 0)
"""The sender of the messages of `StateStore.post` and of the outbox. No actor has an empty id."""

POSTED_COLUMNS: Final = "kind, id, message, channel"
"""The columns that ``casty_outbox`` and ``casty_message`` have in common."""

MAX_MOVED_BYTES: Final = 16 * 1024 * 1024
"""The size of the rows at which `StateStore.move_outbox` ends. A thousand large ones would exceed its time limit."""

NEXT_IN_OUTBOX: Final = literal(f"""
SELECT position, sum(size) OVER (ORDER BY position) - size < {MAX_MOVED_BYTES} AS fits
FROM (SELECT position, length(message) AS size FROM casty_outbox ORDER BY position LIMIT ?) AS sizes
""")
"""Always starts at the first row. A cursor would miss the rows of a transaction that commits after later ones."""


def posted_row(message: StoredMessage) -> tuple[str, str, bytes, int | None]:
    """The values of `POSTED_COLUMNS`."""
    return message.kind, message.entity_id, message.message, channel_of(OUTSIDE, message)


def is_held(delay: LiteralString) -> LiteralString:
    """The condition that the message ``m`` is postponed, or follows a postponed one of its sender.

    ``delay`` is the expression for the seconds until a message is due. Only the index of channels can serve the subquery,
    because of ``+ 0``. PostgreSQL might choose any other one while the table is empty, and would keep that plan.
    """
    return literal(f"""(
        SELECT 1 FROM casty_message WHERE channel = m.channel AND position + 0 <= m.position AND {IS_RETRYING}
        AND failures > {MAX_BLOCKING_FAILURES} AND {delay} > 0 AND {delay} <= {MAX_PAUSE} LIMIT 1
    ) IS NOT NULL""")


FIRST_DUE: Final = "coalesce(first_due, due)"
"""The time at which a message was first due; see `stores.message_order`."""

COUNT_FAILURE: Final = literal(
    f"first_due = CASE WHEN failures < {MAX_BLOCKING_FAILURES} THEN {FIRST_DUE} END, failures = failures + 1"
)
"""A postponed timer loses its place. Otherwise, many of them would hide the timers that are due."""

RETRY_NOW: Final = f"""
UPDATE casty_message SET due = now(), first_due = CASE WHEN due < now() THEN {FIRST_DUE} ELSE first_due END,
    failures = failures * (1 - set_aside), attempts = attempts * (1 - set_aside),
    error = CASE WHEN set_aside = 0 THEN error ELSE '' END, set_aside = 0
"""

IS_OWNER: Final = (
    "EXISTS (SELECT 1 FROM casty_entity e WHERE e.kind = ? AND e.id = ? AND (cluster, term, number) = (?, ?, ?))"
)

RECORD_MESSAGE: Final = f"""
UPDATE casty_message SET attempts = ?,
    set_aside = coalesce(CAST(? AS integer), set_aside), error = coalesce(CAST(? AS text), error)
WHERE position = ? AND kind = ? AND id = ? AND {IS_OWNER} RETURNING 1
"""

DUE_MESSAGES: Final = literal(f"name = '' AND (failures = 0 OR due <= now() OR due > now() + '{MAX_PAUSE}')")
"""The messages of other actors that are due. Both databases read the last string as seconds."""

DUE_TIMERS: Final = "name <> '' AND due <= now()"

ATTEMPTS_OF: Final = "attempts/"
"""The prefix of the rows in the table ``casty_reply`` that contain the attempts of an ask. They expire like its reply."""

RECORD_ASK: Final = f"""
INSERT INTO casty_reply (ask, reply, at) SELECT ?, ?, {AGE_COUNTER} WHERE {IS_OWNER}
ON CONFLICT (ask) DO UPDATE SET reply = excluded.reply, at = excluded.at RETURNING 1
"""

ADVANCE_AGE: Final = """
INSERT INTO casty_age AS age (id, seconds) VALUES (1, ?)
ON CONFLICT (id) DO UPDATE SET seconds = ? WHERE age.seconds >= ? AND age.seconds < ? RETURNING 1
"""

REMOVED_REVISION: Final = "coalesce((SELECT revision FROM casty_removed WHERE id = 1), 0)"
"""The highest revision that a removed row has had. A new row starts with it, and keeps it in its column ``origin``."""

WAS_CHANGED: Final = "(revision > origin OR state IS NOT NULL)"
"""Whether an actor has stored more in its row than a claim."""

REMOVE_DELETIONS: Final = f"""
DELETE FROM casty_deletion
WHERE position IN (SELECT position FROM casty_deletion WHERE at < {AGE_COUNTER} - CAST(? AS bigint) ORDER BY at LIMIT ?)
RETURNING 1
"""

MAX_ERASED: Final = 1_000
"""The events of one actor that one transaction deletes. ``casty_erasure`` has `StoredHistory.deleted` for each actor that
has lost events, and ``has_rest`` while some of them are still there."""

HISTORY: Final = f"""
SELECT coalesce(e.revision, {REMOVED_REVISION}), coalesce(e.origin, {REMOVED_REVISION}), coalesce(x.revision, 0),
    e.id IS NULL OR e.empty_since IS NOT NULL, page.revision, (SELECT event FROM casty_event WHERE position = page.position)
FROM (SELECT 1) AS one
LEFT JOIN casty_entity e ON e.kind = ? AND e.id = ?
LEFT JOIN casty_erasure x ON x.kind = ? AND x.id = ?
LEFT JOIN (
    SELECT position, revision, size, sum(size) OVER (ORDER BY revision) AS total FROM (
        SELECT position, revision, length(event) AS size FROM casty_event WHERE kind = ? AND id = ? AND revision > (
            SELECT coalesce(max(revision), ?) FROM casty_erasure WHERE kind = ? AND id = ? AND revision > ?
        ) ORDER BY revision LIMIT ?
    ) AS sizes
) AS page ON page.total <= ? OR page.total = page.size
ORDER BY page.revision
"""
"""One statement, so that no deletion comes between its parts. It returns one row also if there are no events."""

ERASED_EVENTS: Final = "FROM casty_event WHERE kind = %(kind)s AND id = %(id)s AND revision <= %(until)s"

CONTINUE_ERASURE: Final = f"""
DELETE FROM casty_tag WHERE position IN (SELECT position {ERASED_EVENTS});
DELETE {ERASED_EVENTS};
UPDATE casty_erasure SET has_rest = 0 WHERE kind = %(kind)s AND id = %(id)s AND revision <= %(until)s
"""

IS_MOVED: Final = "NOT EXISTS (SELECT 1 FROM casty_entity WHERE kind = '' AND id = %(actor)s)"

MOVE_ROWS: Final = "SET kind = %(kind)s, id = %(id)s WHERE kind = '' AND id = %(actor)s"

MOVE: Final = f"""
DELETE FROM casty_entity WHERE kind = %(kind)s AND id = %(id)s AND NOT {WAS_CHANGED} AND (claim = 0 OR %(force)s);
UPDATE casty_entity {MOVE_ROWS} AND (claim = 0 OR %(force)s)
    AND NOT EXISTS (SELECT 1 FROM casty_entity WHERE kind = %(kind)s AND id = %(id)s);
UPDATE casty_event {MOVE_ROWS} AND {IS_MOVED};
UPDATE casty_message {MOVE_ROWS} AND {IS_MOVED};
UPDATE casty_erasure {MOVE_ROWS} AND {IS_MOVED};
INSERT INTO casty_removed AS r (id, revision)
SELECT 1, revision FROM casty_entity WHERE kind = %(kind)s AND id = %(id)s AND {IS_MOVED}
ON CONFLICT (id) DO UPDATE SET revision = excluded.revision WHERE r.revision < excluded.revision;
SELECT 1 WHERE {IS_MOVED}
"""
"""The row of the actor counts as removed, so its revisions do not repeat if a program uses its id again."""

OLD_REPLIES: Final = f"""
SELECT ask FROM casty_reply a WHERE at < {AGE_COUNTER} - CAST(? AS bigint)
AND (a.message = 0 OR (SELECT 1 FROM casty_message m WHERE m.position = a.message) IS NULL)
ORDER BY at LIMIT ?
"""
"""``at`` includes `StoredReply.keep`, so the index skips the replies that have not expired."""

MAX_FORGOTTEN: Final = 10_000
"""Old replies that one statement deletes. Millions of them would exceed its time limit."""


def claimed_state(*columns: Any) -> StoredState:
    """The result of a claim. The last two columns are whether the row was still claimed, and whether messages wait."""
    *row, was_claimed, has_messages = columns
    return replace(StoredState(*row), has_messages=bool(has_messages), interrupted=bool(has_messages and was_claimed))


MEMBERS: Final = """
SELECT c.system, c.version, c.id, c.secrets, m.uid, m.host, m.port, m.node_id, m.roles, m.joined, m.counter
FROM casty_cluster c LEFT JOIN casty_member m ON true ORDER BY m.uid
"""

REGISTER_SYSTEM: Final = """
INSERT INTO casty_cluster AS c (system, version, id, secrets) VALUES (?, 0, 0, '')
ON CONFLICT (one) DO UPDATE SET system = c.system RETURNING system
"""
"""The update changes nothing. It lets the statement return the row that another system has just inserted."""


def cluster_values(system: str, change: MemberChange) -> tuple[str, int, int, str]:
    """The columns of ``casty_cluster`` after a change."""
    return system, change.version + 1, change.cluster, " ".join(change.secrets)


def member_values(row: MemberRow) -> tuple[int, str, int, str, str, int, int]:
    """The columns of ``casty_member``."""
    return row.uid, row.host, row.port, row.node_id, msgspec.json.encode(row.roles).decode(), row.joined, row.counter


class SqlStore(StateStore):
    """The queries that SQLite and PostgreSQL have in common."""

    _DELAY: ClassVar[LiteralString]
    """An expression of SQL for the seconds until a message is due."""

    _NOW: ClassVar[LiteralString]
    """An expression of SQL for `current_time`."""

    @abstractmethod
    async def _execute(self, statement: LiteralString, *arguments: object) -> list[tuple[Any, ...]]:
        """Run one statement with ``?`` for its arguments, and return its rows."""

    @abstractmethod
    async def _execute_script(self, script: LiteralString, **arguments: object) -> list[tuple[Any, ...]]:
        """Run statements with ``%(name)s`` for their arguments in one transaction, and return the rows of the last one."""

    async def replay(self, kind: str, entity_id: str, after: int, limit: int) -> list[StoredEvent]:
        query = (
            "SELECT position, kind, id, revision, at, event FROM casty_event WHERE kind = ? AND id = ? AND revision > ? "
            "ORDER BY revision LIMIT ?"
        )
        return [StoredEvent(*row) for row in await self._execute(query, kind, entity_id, after, limit)]

    async def last_events(self, kind: str, entity_id: str, limit: int) -> list[StoredEvent]:
        query = (
            "SELECT position, kind, id, revision, at, event FROM casty_event WHERE kind = ? AND id = ? AND revision > "
            "(SELECT coalesce(max(revision), 0) FROM casty_erasure WHERE kind = ? AND id = ?) ORDER BY revision DESC LIMIT ?"
        )
        return [StoredEvent(*row) for row in await self._execute(query, kind, entity_id, kind, entity_id, limit)]

    async def history(self, kind: str, entity_id: str, after: int, limit: int, size: int) -> StoredHistory:
        key = kind, entity_id
        rows = await self._execute(HISTORY, *key, *key, *key, after, *key, after, limit, size)
        revision, origin, deleted, is_empty, *_ = rows[0]
        events = tuple((number, event) for *_, number, event in rows if number is not None)
        return StoredHistory(events, revision, origin, deleted, bool(is_empty))

    async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
        if tag is None:
            query = (
                "SELECT position, kind, id, revision, at, event FROM casty_event "
                "WHERE position > ? ORDER BY position LIMIT ?"
            )
            rows = await self._execute(query, max(0, after), limit)  # private events have negative positions
        else:
            query = (
                "SELECT t.position, kind, id, revision, at, event FROM casty_tag t JOIN casty_event USING (position) "
                "WHERE t.tag = ? AND t.position > ? ORDER BY t.position LIMIT ?"
            )
            rows = await self._execute(query, tag, after, limit)
        return [StoredEvent(*row) for row in rows]

    async def last_position(self) -> int:
        [(position,)] = await self._execute("SELECT coalesce(max(position), 0) FROM casty_event WHERE position > 0")
        return int(position)

    async def register_system(self, system: str) -> str:
        [(name,)] = await self._execute("SELECT system FROM casty_cluster") or await self._execute(REGISTER_SYSTEM, system)
        return str(name)

    async def rename_system(self, old: str, new: str, version: int) -> bool:
        rename = "UPDATE casty_cluster SET system = ?, version = version + 1 WHERE system = ? AND version = ? RETURNING 1"
        return bool(await self._execute(rename, new, old, version))

    async def members(self, system: str) -> MemberTable:
        found = await self._execute(MEMBERS)
        if not found:
            return MemberTable()
        name, version, cluster, secrets, *_ = found[0]
        if name != system:
            return MemberTable(other_system=name)
        rows = [
            MemberRow(uid, host, port, node_id, msgspec.json.decode(roles, type=tuple[str, ...]), joined, counter)
            for *_, uid, host, port, node_id, roles, joined, counter in found
            if uid is not None
        ]
        return MemberTable(version, cluster, tuple(secrets.split()), tuple(rows))

    async def increase_counter(self, uid: int) -> None:
        await self._execute("UPDATE casty_member SET counter = counter + 1 WHERE uid = ? RETURNING 1", uid)

    async def advance_age(self, seen: int, seconds: int) -> int:
        if seconds:
            await self._execute(ADVANCE_AGE, seconds, seen + seconds, seen, seen + seconds)
        [(current,)] = await self._execute(f"SELECT {AGE_COUNTER}")
        return int(current)

    async def attempts(self, message: MessageId) -> int:
        if isinstance(message, str):
            rows = await self._execute("SELECT reply FROM casty_reply WHERE ask = ?", ATTEMPTS_OF + message)
        else:
            rows = await self._execute("SELECT attempts FROM casty_message WHERE position = ?", message)
        return int(rows[0][0]) if rows else 0

    async def record_attempts(self, claim: StateClaim, message: MessageId, count: int, error: str = "") -> None:
        key = claim.kind, claim.entity_id
        owner = *key, claim.cluster, *claim.token
        if isinstance(message, str):
            await self._execute(RECORD_ASK, ATTEMPTS_OF + message, b"%d" % count, *owner)
        else:
            set_aside = (1, error) if count > MAX_ATTEMPTS else (None, None)
            await self._execute(RECORD_MESSAGE, count, *set_aside, message, *key, *owner)

    async def move_outbox(self, limit: int) -> bool:
        # The outbox is usually empty, and a query takes no lock.
        return bool(await self._execute("SELECT 1 FROM casty_outbox ORDER BY position LIMIT 1")) and await self._move(limit)

    @abstractmethod
    async def _move(self, limit: int) -> bool:
        """`move_outbox`, when the outbox has rows."""

    async def current_time(self) -> float:
        [(now,)] = await self._execute(f"SELECT {self._NOW}")
        return float(now)

    async def waiting(self, after: DueMessage | None, limit: int) -> list[DueMessage]:
        later, place = ("AND (due, position) > (?, ?)", (after.due, after.position)) if after else ("", ())
        first: LiteralString = "ORDER BY due, position LIMIT ?"
        rows = f"SELECT kind, id, due, position, {is_held(self._DELAY)} FROM casty_message m WHERE set_aside = 0 {later}"
        query = (
            f"SELECT * FROM ({rows} AND {DUE_MESSAGES} {first}) AS messages "
            f"UNION ALL SELECT * FROM ({rows} AND {DUE_TIMERS} {first}) AS timers {first}"
        )
        found = await self._execute(query, *place, limit, *place, limit, limit)
        return [DueMessage(kind, entity_id, due, position, bool(held)) for kind, entity_id, due, position, held in found]

    async def take_messages(self, kind: str, entity_id: str, limit: int) -> list[StoredMessage]:
        due = list(takewhile(lambda message: not message.delay, await self.messages([(kind, entity_id)], limit)))
        if not due:
            return []
        marks: list[LiteralString] = ["?"] * len(due)
        statement = f"DELETE FROM casty_message WHERE position IN ({', '.join(marks)}) RETURNING position"
        taken = {position for (position,) in await self._execute(statement, *(message.position for message in due))}
        return [message for message in due if message.position in taken]  # another owner may have taken some

    async def set_aside(self, after: int, limit: int) -> list[StoredMessage]:
        return await self._page_of_messages(IS_SET_ASIDE, after, limit)

    async def count_set_aside(self, limit: int) -> int:
        return await self._count_messages(IS_SET_ASIDE, limit)

    async def retrying(self, after: int, limit: int) -> list[StoredMessage]:
        return await self._page_of_messages(IS_RETRYING, after, limit)

    async def count_retrying(self, limit: int) -> int:
        return await self._count_messages(IS_RETRYING, limit)

    async def list_messages(self, key: tuple[str, str] | None, after: int, limit: int) -> list[StoredMessage]:
        return await self._page_of_messages("kind = ? AND id = ?" if key else "true", *key or (), after, limit)

    async def _page_of_messages(self, condition: LiteralString, *arguments: object) -> list[StoredMessage]:
        """The last two arguments are the position after which the page starts, and its length."""
        query = (
            f"SELECT set_aside, kind, id, message, name, {self._DELAY}, position, failures, attempts, error "
            f"FROM casty_message WHERE {condition} AND position > ? ORDER BY position LIMIT ?"
        )
        rows = await self._execute(query, *arguments)
        return [replace(StoredMessage(*fields), is_set_aside=bool(set_aside)) for set_aside, *fields in rows]

    async def _count_messages(self, condition: LiteralString, limit: int) -> int:
        query = f"SELECT count(*) FROM (SELECT 1 FROM casty_message WHERE {condition} LIMIT ?) AS found"
        [(count,)] = await self._execute(query, limit)
        return int(count)

    async def resolve(self, position: int, *, retry: bool) -> bool:
        change: LiteralString = RETRY_NOW if retry else "DELETE FROM casty_message"
        statement = f"{change} WHERE position = ? AND (failures > 0 OR {IS_SET_ASIDE}) RETURNING 1"
        return bool(await self._execute(statement, position))

    async def running(self, kind: str, shards: Sequence[int], num_shards: int) -> list[list[str]]:
        found: dict[int, list[str]] = {shard: [] for shard in shards}
        marks: list[LiteralString] = ["?"] * len(found)
        query = (
            f"SELECT hash % ?, id FROM casty_running WHERE kind = ? AND id > ? AND hash % ? IN ({', '.join(marks)}) "
            "ORDER BY id LIMIT ?"
        )
        last, is_complete = "", False
        while not is_complete:
            rows = await self._execute(query, num_shards, kind, last, num_shards, *found, MAX_IDS)
            for shard, last in rows:
                found[shard].append(last)
            is_complete = len(rows) < MAX_IDS
        return [found[shard] for shard in shards]

    async def states(self, kind: str | None, after: tuple[str, str], limit: int) -> list[StateSummary]:
        place, given = ("(kind, id) > (?, ?)", after) if kind is None else ("kind = ? AND id > ?", (kind, after[1]))
        query = (
            f"SELECT kind, id, revision, coalesce(length(state), 0) FROM casty_entity WHERE {place} "
            f"AND {WAS_CHANGED} ORDER BY kind, id LIMIT ?"
        )
        return [StateSummary(*row) for row in await self._execute(query, *given, limit)]

    async def read(self, kind: str, entity_id: str) -> StoredState | None:
        query = (
            "SELECT revision, last_commit, state, state_revision FROM casty_entity "
            f"WHERE kind = ? AND id = ? AND {WAS_CHANGED}"
        )
        rows = await self._execute(query, kind, entity_id)
        return StoredState(*rows[0]) if rows else None

    async def read_with_mail(self, kind: str, entity_id: str) -> tuple[StoredState | None, bool]:
        query = f"""SELECT revision, last_commit, state, state_revision, coalesce(
            (SELECT 1 FROM casty_outbox WHERE kind = ? AND id = ? LIMIT 1),
            (SELECT 1 FROM casty_message m WHERE kind = ? AND id = ? AND name = '' AND set_aside = 0
                AND NOT {is_held(self._DELAY)} LIMIT 1)
        ) FROM (SELECT 1) AS one LEFT JOIN casty_entity ON kind = ? AND id = ? AND {WAS_CHANGED}"""
        [(*row, has_mail)] = await self._execute(query, *(kind, entity_id) * 3)
        return None if row[0] is None else StoredState(*row), bool(has_mail)

    async def find(self, query: StateQuery) -> StatePage | None:
        return await find_states(self._execute, query)

    async def unindexed(self, kind: str, fields: Sequence[str], after: str, limit: int) -> list[UnindexedState]:
        return await find_unindexed(self._execute, kind, fields, after, limit)

    async def deletions(self, limit: int) -> list[Deletion]:
        query = "SELECT position, kind, id, revision FROM casty_deletion ORDER BY position DESC LIMIT ?"
        return [Deletion(*row) for row in await self._execute(query, limit)]

    async def _finish_erasures(self) -> None:
        """Delete the events that were too many for the transaction of a deletion. Other calls run between the steps."""
        step = (
            "SELECT revision FROM casty_event WHERE kind = ? AND id = ? AND revision < ? ORDER BY revision LIMIT 1 OFFSET ?"
        )
        unfinished = "SELECT kind, id, revision FROM casty_erasure WHERE has_rest = 1 ORDER BY kind, id LIMIT 1"
        while erasures := await self._execute(unfinished):
            [(kind, entity_id, last)] = erasures
            [(until,)] = await self._execute(step, kind, entity_id, last, MAX_ERASED - 1) or [(last,)]
            await self._execute_script(CONTINUE_ERASURE, kind=kind, id=entity_id, until=until)

    async def move(self, actor_id: str, kind: str, entity_id: str, *, force: bool = False) -> bool:
        """Give the state, the events and the timers of an actor that is no entity to an entity, in one transaction.

        Parameters:
            actor_id: the ``entity_id=`` of the actor.
            kind: name of the sharded type.
            entity_id: id of the entity.
            force: whether the rows may be claimed, for example by a node that has crashed.

        Returns:
            False if the actor has no row, if the entity has stored something, or if one of them is running.
        """
        has_row = "SELECT 1 FROM casty_entity WHERE kind = '' AND id = ?"
        if not await self._execute(has_row, actor_id):
            return False
        return bool(await self._execute_script(MOVE, actor=actor_id, kind=kind, id=entity_id, force=force))

    async def confirm_deletion(self, position: int) -> None:
        await self._execute("DELETE FROM casty_deletion WHERE position = ? RETURNING 1", position)


class Closable(Protocol):
    """An open connection of the database's library."""

    def close(self) -> None: ...


C = TypeVar("C", bound=Closable)


class SentCall(Protocol[T_co]):
    """A call that was started without blocking. The connection is busy until `result` has returned.

    Attributes:
        socket: becomes readable when the database replies.
        is_sent: whether the whole request has been sent.
    """

    socket: int
    is_sent: bool

    def poll(self) -> bool:
        """Read what has arrived, and return whether `result` would return without blocking."""
        ...

    def result(self) -> T_co:
        """Block until the call has ended, and return its result."""
        ...


class DatabaseConnection(Generic[C]):
    """Calls the library of a database in a thread, one call at a time. Several event loops may use it one after the other.

    A cancelled caller waits until its call has ended, unless the connection only reads. `Task.cancel` of asyncio ends the
    wait at once. The call runs to its end in each case, and the next call begins after it.

    Parameters:
        name: name of the database, for errors.
        connect: opens a connection; called in the thread, with whether it only reads.
        timeout: seconds after which a call is given up, because the database or its disk hangs.
    """

    def __init__(self, name: str, connect: Callable[[bool], C], timeout: float) -> None:
        self._name = name
        self._connect = connect
        self._timeout = timeout
        self._locks: dict[object, anyio.Lock] = {}  # only that of the last event loop
        self._thread: DatabaseThread | None = None
        self._connection: C | None = None
        self._may_write = False
        self._problem = "is not open"  # the reason why there is no connection

    @property
    def current(self) -> C | None:
        """The open connection, which another thread may be using."""
        return self._connection

    async def open(self, prepare: Callable[[C], T], *, read_only: bool = False) -> T:
        """Connect again, and call a function with the new connection. If it fails, the connection is closed."""
        if default_env.get() is not RealEnv:
            raise UsageError("a virtual clock does not wait for the threads of a database: simulate with a MemoryStore")
        async with self._turn():
            await self._disconnect()
            thread = self._thread = DatabaseThread()
            self._may_write = not read_only
            try:
                self._connection = await self._call(
                    lambda: thread.resources.enter_context(closing(self._connect(read_only)))
                )
                return await self._call(partial(prepare, self._connection))
            except BaseException:
                await self._disconnect()
                raise

    async def close(self) -> None:
        """Disconnect after the current call. A cancelled caller waits, too: otherwise, the connection would stay open."""
        with anyio.CancelScope(shield=True):
            try:
                async with self._turn():
                    await self._disconnect()
            except anyio.get_cancelled_exc_class():  # `Task.cancel` ignores the shield, but arrives only once
                await self.close()
                raise

    async def run(self, work: Callable[[C], T], start: Callable[[C], SentCall[T] | None] | None = None) -> T:
        """Call a function with the connection.

        Parameters:
            work: the function; called in the thread.
            start: starts the same work without blocking, or returns None if it cannot; called in the event loop. This
                saves two switches between threads.

        Raises:
            ConnectionError: there is no connection.
            TimeoutError: the function has not returned in time. The connection is closed when the function returns.
        """
        async with self._turn():
            if self._connection is None:
                raise ConnectionError(f"{self._name} {self._problem}")
            assert self._thread is not None  # there is a connection
            if start is not None and not self._thread.pending and (sent := start(self._connection)) is not None:
                return await self._in_time(self._thread.finish(sent))
            return await self._call(partial(work, self._connection))

    def _turn(self) -> anyio.Lock:
        loop = current_token().native_token
        if loop not in self._locks:  # a lock works only on the kind of event loop that has created it
            self._locks = {loop: anyio.Lock(fast_acquire=True)}  # a round of the scheduler would delay each commit
        return self._locks[loop]

    async def _call(self, function: Callable[[], T]) -> T:
        assert self._thread is not None  # the callers have checked it
        return await self._in_time(self._thread.call(function))

    async def _in_time(self, call: Awaitable[T]) -> T:
        with anyio.move_on_after(self._timeout, shield=self._may_write):
            return await call
        self._stop_thread(f"has not replied for {self._timeout:g} s")
        raise TimeoutError(f"{self._name} {self._problem}")

    async def _disconnect(self) -> None:
        if self._thread is not None:
            try:
                if self._may_write or not self._thread.pending:  # nobody has to wait for a cancelled read
                    await self._call(self._thread.resources.close)
            finally:
                self._stop_thread("is not open")

    def _stop_thread(self, problem: str) -> None:
        if self._thread is not None:
            self._thread.stop()
            self._thread, self._connection, self._problem = None, None, problem


ThreadCall: TypeAlias = tuple[Callable[[], Any], list[Outcome[Any]]]
"""A function, and the list to which the thread adds its result."""


class DatabaseThread:
    """A thread that calls functions, one after the other.

    It wakes the caller through a pair of sockets. With `anyio.to_thread`, an ask of a durable actor would take at least a
    tenth longer.

    Attributes:
        resources: the thread closes them at its end, also if nobody waits for it any more.
        stop: lets the thread end after its current call. The garbage collector calls it, too.
        pending: the number of calls whose end the event loop has not seen yet.
    """

    def __init__(self) -> None:
        self.resources: ExitStack = ExitStack()
        self.pending: int = 0
        self._calls: SimpleQueue[ThreadCall | None] = SimpleQueue()
        self._signals, sender = socketpair()
        self.stop: Callable[[], object] = weakref.finalize(self, _stop_serving, self._calls, self._signals)
        start_thread(partial(_serve, self._calls, sender, self.resources), "casty_trio (database)")

    async def call(self, function: Callable[[], T]) -> T:
        """Call a function in the thread. If the caller is cancelled, the function runs nevertheless."""
        results = self._submit(function)
        while self.pending:  # the calls of cancelled callers come first
            await anyio.wait_readable(self._signals)
            self.pending -= len(self._signals.recv(self.pending))
        return results.pop().unwrap()

    async def finish(self, sent: SentCall[T]) -> T:
        """Wait for the result of a call. The thread takes over if request or reply are large, or the caller is cancelled."""
        if sent.is_sent:
            try:
                await anyio.wait_readable(sent.socket)
            except BaseException:
                self._submit(sent.result)
                raise
            if sent.poll():
                return sent.result()
        return await self.call(sent.result)

    def _submit(self, function: Callable[[], T]) -> list[Outcome[T]]:
        results: list[Outcome[T]] = []
        self._calls.put((function, results))
        self.pending += 1
        return results


def _serve(calls: SimpleQueue[ThreadCall | None], sender: socket, resources: ExitStack) -> None:
    """The work of a `DatabaseThread`."""
    with untraced(), suppress(Exception), sender, resources:  # no caller waits for a failure to close them
        for function, results in iter(calls.get, None):
            results.append(capture(function))
            del function  # it may refer to the store, which would then never be collected
            with suppress(OSError):  # the caller has given up
                sender.send(b"\0")


def _stop_serving(calls: SimpleQueue[ThreadCall | None], signals: socket) -> None:
    calls.put(None)
    signals.close()
