"""`Outcome`: everything that follows from one message to a durable actor, on its way from the runner to the commit."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from casty_trio._actors.asks.reply_slot import ReplySlot
from casty_trio._actors.behaviors.behavior import SAME
from casty_trio._actors.mailbox.items import StoredItem
from casty_trio._actors.metrics.meters import MethodMeter
from casty_trio._base.held_calls import HeldCall
from casty_trio._base.interfaces.context import Behavior
from casty_trio._stores.records import UNCHANGED, FailedMessage, StoredMessage, StoredReply
from casty_trio._stores.state_index import IndexValues

if TYPE_CHECKING:
    from casty_trio._actors.tracing.spans import OpenSpan


class Outcome(msgspec.Struct, eq=False):
    """The outcome of one message. A `Runner` returns it, and the `PendingCommits` keeps it until it is stored.

    Attributes:
        revision: revision after the message; the previous one if neither state nor events have changed.
        state: new encoded state; None deletes the state, unless ``state_revision`` is `UNCHANGED`.
        state_revision: ``revision``, or `UNCHANGED` if the stored state stays as it is.
        events: new events.
        tags: the tags of each event.
        index: the indexed fields of ``state``; see `StateCommit`.
        has_snapshot: whether ``state`` is a snapshot, which may be left out.
        erases_until: unless 0, the commit deletes the actor's events and timers, and its messages up to this position.
        messages: new messages for other actors.
        timers: the timers that were set, each with its message, or cancelled (None).
        replies: the stored replies to asks that may be repeated, and the records of failed attempts.
        held: calls that wait for the commit, such as the reply.

        failure: the exception or the cancellation for which the transaction was rolled back.
        refusal: the reason why a message without a caller is refused for good; usually empty.
        verdict: the result for the metrics, such as "ok" or "refused". It is ignored after a failure.
        then: how the actor continues, such as ``Behaviors.same()`` or ``Behaviors.stopped()``.
        is_stashed: whether the handler has put the message into the stash, so that it comes again.

        handled: positions of stored messages that were handled.
        failed: the stored messages whose handler has failed.
        asks: the asks whose handlers have seen this state. They fail if the commit is lost.
        is_caused_by_ask: whether the first of them has made this change. The others have only read it.
        told: the messages from the mailbox, other than asks, whose handlers have seen this state.
        cause: the stored message that was handled. It is set aside if the store refuses the commit.
        span: the ``commit`` span, if the handler belongs to a trace.
        made_at: when the outcome was queued, in scheduler time.
        method: the meter of the call; None if there is none.
    """

    revision: int
    # The runner fills in the changes of the store ...
    state: bytes | None = None
    state_revision: int = UNCHANGED
    events: tuple[bytes, ...] = ()
    tags: tuple[tuple[str, ...], ...] = ()
    index: IndexValues = ()
    has_snapshot: bool = False
    erases_until: int = 0
    messages: list[StoredMessage] = []
    timers: dict[str, StoredMessage | None] = {}
    replies: list[StoredReply] = []
    held: list[HeldCall] = []
    # ... and how the message has ended.
    failure: BaseException | None = None
    refusal: str = ""
    verdict: str = "ok"
    then: Behavior[object] = SAME
    is_stashed: bool = False
    # `MessageHandler` adds the rest.
    handled: list[int] = []
    failed: list[FailedMessage] = []
    asks: list[ReplySlot] = []
    is_caused_by_ask: bool = False
    told: list[object] = []
    cause: StoredItem | None = None
    span: OpenSpan | None = None
    made_at: float = 0.0
    method: MethodMeter | None = None

    @property
    def needs_commit(self) -> bool:
        """Whether anything has to be stored."""
        return self.state_revision != UNCHANGED or bool(
            self.events or self.messages or self.timers or self.replies or self.handled or self.failed
        )

    @property
    def added_bytes(self) -> int:
        """The size of the events, messages and replies. The state does not count: a commit stores only the newest state."""
        size = sum(map(len, self.events))
        for stored in (*self.messages, *filter(None, self.timers.values())):
            size += len(stored.message)
        for each in self.replies:
            size += len(each.reply)
        return size

    @property
    def deletes_state(self) -> bool:
        """Whether the state is deleted."""
        return self.state is None and self.state_revision != UNCHANGED

    @property
    def cancels_timers(self) -> bool:
        """Whether the commit cancels all timers that the actor had before this message.

        That is so if the handler has deleted the state, or has erased the actor's events and messages (``erases_until``).
        """
        return self.deletes_state or self.erases_until != 0

    def removes(self, stored: StoredMessage) -> bool:
        """Whether the commit cancels a stored timer, or erases a stored message."""
        if stored.name:
            return self.cancels_timers or stored.name in self.timers
        return stored.position <= self.erases_until
