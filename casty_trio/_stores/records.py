"""The records that a `StateStore` takes and returns: claims, commits, states, events, messages and replies."""

from typing import Any, Final

import msgspec

from casty_trio._stores.state_index import (
    IndexValues,
    field_list,
)
from casty_trio._wire.serialization.types.type_names import message

MAX_BLOCKING_FAILURES: Final = 2
"""Failures after which a stored message still holds back all later ones, so that a brief fault reorders nothing. After
more, it is *postponed* until its next attempt, and holds back only the later messages of its sender. Otherwise, one bad
tell would stop the timers of its entity and all other senders for an hour."""

EXPIRY: Final = "casty_trio.expire_after"
"""The name of the timer that deletes an unused kept value. Its message is the ``expire_after`` with which it was set."""

MAX_DELAY: Final = 1e11
"""The seconds, about 3 000 years, to which a store may shorten the delay of a timer. PostgreSQL has a last time."""

CLAIM_WINDOW: Final = 2**26
"""The largest distance at which two claim numbers count as those of one system; see `StateStore.claim`. A system needs an
hour of 18 000 claims a second to count that far. The random starts of two systems are that close once in 2**35 cases."""


class StateClaim(msgspec.Struct, frozen=True):
    """The right to write the state of one actor, or to change which entities of one shard are running.

    Attributes:
        kind: name of the sharded type; empty for an actor that is not an entity; ``<type>/running`` for a shard. Kinds
            with a slash belong to the system, and their rows are never removed.
        entity_id: id of the entity, or of the actor. Ids and tags have at most 1 000 bytes in UTF-8, and no NUL characters.
            For a shard, it is the number of the shard and the number of shards.
        number: number that every commit has to name. No other owner has the same number.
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
        kind: name of the actor's sharded type; empty for an actor that is not an entity.
        entity_id: id of the actor.
        revision: revision of the row after the deletion; 0 if there is no row.
    """

    position: int
    kind: str
    entity_id: str
    revision: int


class StoredMessage(msgspec.Struct, frozen=True):
    """A message that waits in the store for an actor.

    Attributes:
        kind: name of the recipient's sharded type; empty for an actor that is not an entity.
        entity_id: id of the recipient.
        message: the encoded message.
        name: name of the timer that has sent it; empty for a message of another actor.
        delay: seconds until the timer fires. After a failure of the handler: until the next attempt. The store counts them
            from the commit, by its own clock, because the clocks of nodes differ. A new timer that is overdue has a
            negative delay.
        position: number of the message among all in the store, in the order of one sender's commits; 0 for a new one.
        failures: how often its handler has failed.
        attempts: how many attempts to handle it have started and have not ended, for example because of a crash.
        error: the last failure of its handler, or the reason for which it is set aside; empty if there is none.
        is_set_aside: whether its actor does not get it again, until an operator retries it.
        due: only for a new timer: the time at which it fires, by `StateStore.current_time`. It replaces ``delay``.
        is_command: only for a new message: whether it is a `RunCommand` for a workflow, which is appended to the outbox.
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
    is_command: bool = False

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
        """Whether this is a timer that has not fired yet, or that waits for a retry after more than two failures."""
        return bool(self.name) and self.delay > 0 and not self.is_blocking


class FailedMessage(msgspec.Struct, frozen=True):
    """A stored message whose handler has failed; a part of a `StateCommit`.

    Attributes:
        position: number of the message in the store.
        retry_in: seconds from the commit until the next attempt, at most 300. None sets the message aside.
        error: the new `StoredMessage.error`, without NUL characters.
    """

    position: int
    retry_in: float | None
    error: str = ""


class DueMessage(msgspec.Struct, frozen=True):
    """A stored message that is due, without its content.

    Attributes:
        kind: name of the recipient's sharded type; empty for an actor that is not an entity.
        entity_id: id of the recipient.
        due: the time from which it is due, in the form of the database.
        position: number of the message in the store.
        is_held: whether it has to wait for the retry of a failed message of the same sender; see `StateStore.messages`.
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
        keep: seconds for which the reply is kept in addition to the ``age`` of `StateStore.forget_replies`.
        message: position of a stored message, or 0. The reply stays as long as this message, also if that is set aside.
            For the call of a step, it is the negative number of the run, and the reply stays until that run has ended.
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
        number: number of the commit, random for an actor. The row keeps it, see `StoredState.last_commit`.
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
            commits. -1 accepts any.
        cancels_timers: whether all timers of the actor are deleted before ``messages`` are added.
        erases_until: if it is not 0, the commit first erases the past of the actor. It deletes the events with their tags,
            the timers, the messages that are set aside, and the other messages up to this position. Earlier replies stay,
            so that their asks are not handled again. Of a long history, the commit may delete only the first 1 000 events:
            `StateStore.remove_empty` then deletes the others. If the store has projections, the commit only hides the
            events, and that method deletes them when all projections have passed the last one.
            The state, events and messages of the same commit are kept.
        index: names and values of the fields by which `StateStore.find` finds ``state``. They replace all previous ones,
            unless ``state_revision`` is -1. A name contains no white space, and a value has at most 16 bytes.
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
        kind: name of the actor's sharded type; empty for an actor that is not an entity.
        entity_id: id of the actor.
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
    """An event that the stored state of its actor already includes, so it may be deleted.

    See `StoredEvent` for the fields.
    """

    position: int
    entity_id: str
    at: float


class StateSummary(msgspec.Struct, frozen=True):
    """One actor in the list of `StateStore.states`. ``size`` is the length of its state in bytes."""

    kind: str
    entity_id: str
    revision: int
    size: int
