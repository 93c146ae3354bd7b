"""One durable actor: its state, the changes that are not stored yet, and its messages from the store.

`DurableActor` handles a message in these steps:

1. `DurableState` runs the program's handler, and returns the `Change` that follows from the message.
2. A message to an entity, and a timer that fires once, are stored together with the change. All other calls of the handler,
   such as replies, are made after the commit. If a handler changes nothing, its calls wait only for earlier changes of the
   actor. They are made at once if everything is stored. Only timers are cancelled before the commit, and new ones get their
   names, because the next handler may ask for them.
3. `ChangeQueue` contains the changes until they are stored. Meanwhile, the actor handles further messages. Each actor has
   one commit at a time. A commit contains all changes that were waiting when it began, so a busy actor stores its newest
   state once for many messages.

For an entity with methods, `DurableActor._run_method` comes before the first step. If the method contains no ``await``, and
nothing else has to be awaited, it runs at once like a plain handler. That makes calls from a client a fifth faster.

If the call of the store fails, the commit may have taken effect nevertheless. Then `PersistenceService` renews the claim of
the actor. The claimed row shows whether the changes are stored, have to be committed again, or are lost to another owner.
If the store refuses a commit, its changes are committed one by one, to find the message that is the cause.

`ActorInbox` reads messages from the store. A message is deleted there in the same commit that stores its change.

A message that may have been under way during a crash passes through `Attempts`, because it may be the reason.

`DurableState` and `ChangeQueue` are state machines without I/O. `BehaviorTestKit` uses the first one, too.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import msgspec
from msgspec.structs import replace

from casty_trio.actors.keyed_asks import keyed_ask_id
from casty_trio.actors.mailbox import MESSAGES_WAITING, MessagesWaiting, StoredItem, UnclearMessage
from casty_trio.actors.refs import AskedMessage, format_ask_id, repeat_or_fail
from casty_trio.actors.signals import StoredMessageFailure
from casty_trio.errors import (
    AskError,
    CastyError,
    DecodeError,
    EncodeError,
    PoisonMessageError,
    StaleOwnerError,
    StateVersionError,
    UnknownTypeNameError,
    UsageError,
)
from casty_trio.event_loop import ParkingLot, current_time
from casty_trio.failure_guards import as_failure
from casty_trio.held_calls import (
    HeldCall,
    HeldMessage,
    HeldTimer,
    drop_calls,
    held_reply,
    start_holding,
    stop_holding,
)
from casty_trio.logs import family_of
from casty_trio.model.behavior import (
    ASYNC_HANDLER,
    DELETED,
    ERASED,
    SAME,
    STOPPED,
    UNHANDLED,
    Durable,
    DurableMethods,
    MethodResult,
    MethodRunner,
    Persisted,
)
from casty_trio.model.context import Behavior
from casty_trio.model.failures import unhandled_error
from casty_trio.model.traced_message import bare_message, split_context
from casty_trio.persistence.answers import encode_reply, keyed_answer, repeat_reply
from casty_trio.persistence.attempts import Attempt, Attempts, current_attempt
from casty_trio.persistence.cleanup import kept_seconds
from casty_trio.persistence.snapshot_cache import encode_snapshot, is_outdated, origin_of
from casty_trio.persistence.state_index import IndexValues
from casty_trio.persistence.store import (
    LAST_POSITION,
    MOST_FAILURES,
    NO_MESSAGES,
    UNCHANGED,
    StateClaim,
    StateCommit,
    StoredAnswer,
    StoredMessage,
    StoredState,
    check_key,
)
from casty_trio.serialization.encoding_errors import name_of
from casty_trio.serialization.pydantic_models import generic_origin
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.serialization.type_inspection import is_data, runtime_class

if TYPE_CHECKING:
    from casty_trio.actors.cell import ActorCell
    from casty_trio.actors.meters import MethodMeter
    from casty_trio.actors.refs import AskId, ReplySlot
    from casty_trio.model.ref import ActorRef
    from casty_trio.persistence.store_calls import StoreCalls

KEPT_EVENTS: Final = 64 * 1024
"""Bytes of events that are kept in memory beside an encoded state; more if the state is larger."""

MOST_CHANGES: Final = 256
"""Unstored changes at which an actor waits for the store. Replies of messages that change nothing have a similar limit."""

MOST_MESSAGES: Final = 100
"""The largest number of messages that an actor reads at once."""

MOST_STARTED: Final = 1_000
"""Messages of one handler after which entities do not start at once. Thousands would block the event loop for seconds, so
`PersistenceService` starts them step by step."""

HARMED_NODE: Final = "its handler has blocked or ended a node"

UNCLEAR: Final = "its node has lost the store, and its change may not be stored"

RETRY_ADVICE: Final = "After a correction, send it again with 'python -m casty_trio state retry STORE %d'"

Key: TypeAlias = tuple[str, str]
"""Kind and id under which the state of an actor is stored."""

Result: TypeAlias = Behavior[Any] | Awaitable[Any] | None
"""The result of a handler for the actor's runtime."""


class Change(msgspec.Struct, eq=False):
    """The changes of the store that follow from one message to a durable actor.

    Attributes:
        revision: revision after the change; the former one if neither state nor events have changed.
        state: new encoded state; None deletes the state, unless ``state_revision`` is `UNCHANGED`.
        state_revision: ``revision``, or `UNCHANGED` if the stored state stays as it is.
        events: new events.
        tags: the tags of each event.
        messages: new messages for other actors.
        timers: the timers that were set, each with its message, or cancelled (None).
        handled: positions of stored messages that were handled.
        failed: positions of stored messages whose handler has failed.
        answers: the replies to asks of other nodes and clients, and to asks with an idempotency key.
        held: calls that wait until the change is stored, such as replies.
        asks: the asks whose handlers have seen this state. They fail if the change is lost.
        told: the messages from the mailbox, other than asks, whose handlers have seen this state.
        cause: the stored message whose handler has made the change. It is set aside if the store refuses the change.
        has_snapshot: whether ``state`` is a snapshot, which may be left out.
        erases_until: see `StateCommit`.
        index: the indexed fields of ``state``; see `StateCommit`.
        span: the ``commit`` span, if the handler belongs to a trace.
        made_at: when the change was queued, in scheduler time.
        method: the meter for the call that has made the change; None if there is none.
    """

    revision: int
    state: bytes | None = None
    state_revision: int = UNCHANGED
    events: tuple[bytes, ...] = ()
    tags: tuple[tuple[str, ...], ...] = ()
    messages: list[StoredMessage] = []
    timers: dict[str, StoredMessage | None] = {}
    handled: list[int] = []
    failed: list[int] = []
    answers: list[StoredAnswer] = []
    held: list[Any] = []
    asks: list[Any] = []
    told: list[Any] = []
    cause: StoredItem | None = None
    has_snapshot: bool = False
    erases_until: int = 0
    index: IndexValues = ()
    span: Any = None
    made_at: float = 0.0
    method: MethodMeter | None = None

    @property
    def deletes_state(self) -> bool:
        """Whether the handler has returned `Behaviors.deleted()`."""
        return self.state is None and self.state_revision != UNCHANGED

    def removes(self, stored: StoredMessage) -> bool:
        """Whether the change cancels a stored timer, or erases a stored message."""
        if stored.name:
            return self.deletes_state or stored.name in self.timers
        return stored.position <= self.erases_until


def combine(changes: list[Change]) -> Change:
    """Combine the changes of one commit: all events and messages, and the last state and timers."""
    total = Change(changes[-1].revision, erases_until=changes[0].erases_until)
    events: list[bytes] = []
    tags: list[tuple[str, ...]] = []
    for change in changes:
        if change.state_revision != UNCHANGED:
            total.state, total.state_revision, total.index = change.state, change.state_revision, change.index
        events += change.events
        tags += change.tags
        total.messages += change.messages
        total.timers |= change.timers
        total.handled += change.handled
        total.failed += change.failed
        total.answers += change.answers
    total.events, total.tags = tuple(events), tuple(tags)
    return total


def _run_at_once(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that is never suspended."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("Result", end.value)
    raise AssertionError(f"{coroutine!r} waits")


def _may_log_set_aside(cell: ActorCell[Any]) -> bool:
    return cell.runtime.repeat_log.allows(f"messages for {family_of(cell.path)} that were set aside")


Handled: TypeAlias = tuple[Change | None, Behavior[Any], list[HeldCall]]
"""The change that a message has caused, the instruction for the runtime, and the calls that wait for the commit."""


class DurableActor:
    """Runs the handler of one actor, and holds back what it sends until the change is stored.

    Parameters:
        cell: the actor.
        state: the state and its handler.
        key: kind and id under which the state is stored.
        changes: the changes that are not stored yet.
        codec: encodes messages and replies.
        calls: calls the store.
        attempts: records attempts to handle messages.
        read_messages: reads the messages that wait for an actor, at most as many as the number says; see
            `StateStore.messages`.
        read_answer: reads the stored reply to the ask with this id, if there is one.
        on_newer: called with the position of a stored message that only an updated node can read.
        on_changed: called when there are changes to commit, and when the actor has ended.

    Attributes:
        inbox: the messages from the store.
        runner: runs the methods of an entity; None for other behaviours.
        running: the attempt whose method runs now; None at other times.
    """

    def __init__(
        self,
        cell: ActorCell[Any],
        state: DurableState,
        key: Key,
        changes: ChangeQueue,
        codec: StateCodec,
        calls: StoreCalls,
        attempts: Attempts,
        read_messages: Callable[[tuple[Key, int]], Awaitable[list[StoredMessage]]],
        read_answer: Callable[[str], Awaitable[bytes | None]],
        on_newer: Callable[[int, CastyError], None],
        on_changed: Callable[[DurableActor], None],
    ) -> None:
        self.cell: ActorCell[Any] = cell
        self.inbox: ActorInbox = ActorInbox(cell, self._decode_stored, self._read_messages, on_newer)
        self.key: Key = key
        self.state: DurableState = state
        self.changes: ChangeQueue = changes
        self.runner: MethodRunner | None = state.runner  # also for reports after the actor's end, which deletes ``state``
        self._codec = codec
        self._calls = calls
        self.attempts: Attempts = attempts
        self.running: Attempt | None = None
        self._read_from_store = read_messages
        self._read_answer = read_answer
        self._on_changed = on_changed
        self._answering: set[str] = set()  # asks whose answers are not stored yet
        self._context: Context = copy_context()
        self._loss: AskError | None = None  # why its changes are lost
        self._waiting = ParkingLot()  # tasks that wait until changes are stored
        self._claim_lifetime = kept_seconds(cell.runtime.all_settings) / 2  # while the row is empty; see `cleanup`
        self._claim_expires = current_time() + self._claim_lifetime

    def __repr__(self) -> str:
        return f"<DurableActor {self.cell.path}>"

    def handle(self, ctx: Any, message: Any) -> Result:
        """Handle one message. `ActorCell` calls this method in place of the program's handler."""
        if type(message) is MessagesWaiting:  # from a timer of the actor; `Dispatcher` handles the requests of others
            return self.inbox.read()
        if self.has_expired_claim:
            return self._claim_again(ctx, message)
        if type(message) is UnclearMessage:
            return self._handle_unclear(ctx, message)
        item = self.inbox.current
        if item is not None and self.inbox.is_repeated(item):
            return self._repeat_stored(ctx, item)
        slot: ReplySlot | None = self.cell.present.slot
        ask_id = None if slot is None else slot.ask_id if slot.key is None else keyed_ask_id(self.key, slot.key)
        if slot is not None and ask_id is not None:
            if slot.repeated:
                self.cell.extras.stash.drop_repeated(slot)
            if slot.repeated or slot.key is not None or (self._answering and format_ask_id(ask_id) in self._answering):
                return self._answer_again(ctx, message, slot, ask_id)
        return self._handle(ctx, message, slot, ask_id)

    async def _claim_again(self, ctx: Any, message: Any) -> Result:
        """Claim an empty row again, because it may have been removed or deleted. Then handle the message."""
        is_stored = self.inbox.current is not None
        self.inbox.forget_unhandled()  # another owner may have handled them meanwhile
        self.cell.ref.put_next([MESSAGES_WAITING])
        await self.wait_stored()
        if self._loss is not None:
            if self.cell.present.slot is not None:
                self.cell.present.slot.fail(self._loss)
            return None
        claim, stored = replace(self.changes.claim, number=self._calls.new_number(), former=0), None
        with suppress(StaleOwnerError):
            stored = await self._calls.claim(self.cell.path, claim)
        self._claim_expires = current_time() + self._claim_lifetime
        if stored is not None and stored.is_empty:
            self.changes.begin(claim, stored)
            self.state.load(None, stored.revision)
        else:  # there is another owner: the store refuses this change, so the actor stops as any former owner does
            self._add(Change(self.changes.revision))
        return None if is_stored else self.handle(ctx, message)

    def forget(self) -> None:
        """An operator has deleted the actor. It continues with its initial state; changes that are under way get lost."""
        for name in self.inbox.timers:
            self.cell.extras.timers.cancel(name)
        self.inbox.timers.clear()
        self.state.load(None, self.changes.revision)
        self.changes.is_empty, self._claim_expires = True, -math.inf

    def _handle_unclear(self, ctx: Any, unclear: UnclearMessage) -> Result:
        """Handle a message of the former owner, unless its commit has taken effect."""
        try:
            message = self._codec.decode(unclear.message)
        except CastyError as error:
            self.cell.runtime.dead_letter(unclear, self.cell.ref, f"{UNCLEAR}: {error}")
            return None
        if self.changes.loaded_commit == unclear.commit_before:
            return self._handle(ctx, message, None, None)
        if self.changes.loaded_commit != unclear.commit:  # a further owner has changed the row
            self.cell.runtime.dead_letter(message, self.cell.ref, UNCLEAR)
        return None

    def told_messages(self) -> list[object]:
        """The messages, other than asks, that another owner has to handle if this one stores no more changes."""
        items: list[object] = []
        for message, commits in self.changes.told():
            try:
                items.append(message if commits is None else UnclearMessage(self._codec.encode(message), *commits))
            except EncodeError as error:
                self.cell.runtime.dead_letter(message, self.cell.ref, f"{UNCLEAR}: {error}")
        return items

    async def _answer_again(self, ctx: Any, message: Any, slot: ReplySlot, ask_id: AskId) -> Result:
        """Repeat the reply to an ask that was handled before, or handle it now."""
        await self.wait_stored()
        reply = await self._read_answer(format_ask_id(ask_id))
        if slot.closed:  # the asker has given up, or repeats the message once more
            return None
        if self._loss is not None:
            slot.fail(self._loss)
        elif reply is not None:
            repeat_reply(self.cell.path, slot, reply, self._codec)
        elif slot.key is not None and not slot.repeated:
            return self._handle(ctx, message, slot, ask_id)
        else:
            return await self._repeat_ask(ctx, message, slot, ask_id)
        return None

    async def _repeat_ask(self, ctx: Any, message: Any, slot: ReplySlot, ask_id: AskId) -> Result:
        """Handle an ask whose former attempts have had no effect, or set it aside."""

        def is_open() -> bool:
            return not slot.closed and slot.held_by is not self.cell.ref  # nothing works for a message in the stash

        async with self.attempts.repeat(self, ask_id, is_open) as may_run:
            if may_run:
                return None if slot.closed else self._handle(ctx, message, slot, ask_id)
        name = f"the ask {format_ask_id(ask_id)} ({self._describe(message)})"
        slot.fail(PoisonMessageError(self._report_poison(message, name, "Correct the handler before you ask again")))
        return None

    async def _repeat_stored(self, ctx: Any, item: StoredItem) -> Result:
        """Handle a stored message that may have been under way during a crash, or set it aside."""
        stored: StoredMessage = item.stored
        try:
            async with self.attempts.repeat(self, stored.position, lambda: self.inbox.current is item) as may_run:
                if may_run:
                    return self._handle(ctx, item.message, None, None)
        except BaseException:
            if self.inbox.current is item:  # the actor was cancelled before the handler, and may restart
                self.inbox.forget_unhandled()
            raise
        self.inbox.skip(item)
        self._report_stored(item, HARMED_NODE)
        return None

    async def set_cause_aside(self, reason: str) -> None:
        """The store refuses the oldest change. If a stored message has caused it, the actor does not get this one again.

        Raises:
            StoreUnavailableError: the message is not set aside.
        """
        item = self.changes[0].cause
        if item is not None:
            await self.attempts.set_aside(self, item.stored.position)
            self._report_stored(item, reason)

    def _report_stored(self, item: StoredItem, reason: str) -> None:
        stored: StoredMessage = item.stored
        name = f"the timer {stored.name!r}" if stored.name else "a stored message"
        self._report_poison(item.message, f"{name} ({self._describe(item.message)})", RETRY_ADVICE % stored.position, reason)

    def _describe(self, message: object) -> str:
        return name_of(type(message)) if self.runner is None else self.runner.describe(message)

    def _report_poison(self, message: object, name: str, advice: str, reason: str = HARMED_NODE) -> str:
        """Log a poison message, and turn it into a dead letter. Returns the text in the log."""
        text = f"{self.cell.path}: {name} is set aside, because {reason}. {advice}"
        if reason == HARMED_NODE or _may_log_set_aside(self.cell):
            self.cell.runtime.log.error("%s", text)
        self.cell.runtime.dead_letter(message, self.cell.ref, f"set aside, because {reason}")
        return text

    def _handle(self, ctx: Any, message: Any, slot: ReplySlot | None, ask_id: AskId | None) -> Result:
        """Handle a message that has had no effect so far."""
        runner, item = self.state.runner, self.inbox.current
        if runner is None or (item is not None and isinstance(item.message, CastyError)):
            return self._step(ctx, message, slot, ask_id)
        running = self._run_method(runner, ctx, message, slot, ask_id)
        if self.changes or item is not None or runner.may_wait(message):
            return running
        return _run_at_once(running)  # as for a plain handler, the actor's task need not wake up

    async def _run_method(
        self, runner: MethodRunner, ctx: Any, message: Any, slot: ReplySlot | None, ask_id: AskId | None
    ) -> Result:
        """Await the method of an entity, and then take the step. The method sees only changes that are stored."""
        item, refusal = self.inbox.current, ""
        self.running = self._attempt(ask_id)
        token = current_attempt.set(self.running)
        try:
            if self.changes:
                await self.wait_stored()
                self.cell.meter.begin_again()
            if slot is not None and slot.closed:  # the caller has gone before the method has begun
                self.cell.meter.method = None
                return None
            if self._loss is None:
                key, position = None if slot is None else slot.key, 0 if item is None else item.stored.position
                refusal = await runner.run(self.state.value, message, key, position)
                self.cell.meter.outcome = runner.outcome
            if refusal:
                self.state.restart()
                await self._refuse(message, item, refusal)
                return None
        except BaseException:  # the actor is cancelled, and may continue
            self.state.restart()
            if item is not None:
                self.inbox.forget_unhandled()
                self.cell.ref.put_next([MESSAGES_WAITING])
            raise
        finally:
            self.running = None
            current_attempt.reset(token)
        if self._loss is None:
            return self._step(ctx, message, slot, ask_id)
        self.inbox.forget_unhandled()
        if slot is not None:
            repeat_or_fail(slot, self._loss)
        return None

    async def _refuse(self, message: object, item: StoredItem | None, reason: str) -> None:
        """Set a message aside whose method has refused it, because no caller would see that."""
        if item is None:
            self.cell.runtime.dead_letter(message, self.cell.ref, reason)
            return
        await self._calls.retry(partial(self.attempts.set_aside, self, item.stored.position))
        self.inbox.skip(item)
        self._report_stored(item, reason)

    def _decode_stored(self, encoded: bytes) -> Any:
        message = self._codec.decode_message(encoded)
        if self.state.runner is not None:
            self.state.runner.check_known(bare_message(message))
        return message

    def _attempt(self, ask_id: AskId | None) -> Attempt | None:
        """The attempt to handle the present message; None if the message cannot come again."""
        item = self.inbox.current
        message_id: int | AskId | None = ask_id if item is None else item.stored.position
        return None if message_id is None else (self, message_id)

    def _step(self, ctx: Any, message: Any, slot: ReplySlot | None, ask_id: AskId | None) -> Result:
        """Run the program's handler, queue its change for the store, and keep its calls until the change is stored."""
        is_told, stashed = slot is None and self.inbox.current is None, len(self.cell.extras.stash)
        change, result, calls = self._run_handler(ctx, message, ask_id)
        if slot is not None:
            self._add_answer(slot, ask_id, change, calls)
            if result is UNHANDLED and slot.held_by is self.cell.present:
                fail: Callable[[AskError], object] = slot.fail
                calls.append(HeldCall(fail, unhandled_error(self.cell.path)))
        if change is not None:
            if change.timers:
                calls = self._change_timers(calls)
            self._add(change)
        if not self.changes:  # the handler has seen nothing that is not stored
            self._make_calls(calls)
            return result
        newest = self.changes[-1]
        newest.held += calls
        if slot is not None:
            newest.asks.append(slot)
        elif is_told and (change or calls) and len(self.cell.extras.stash) <= stashed and not self.cell.life.has_to_stop:
            newest.told.append(message)  # a stashed message moves with the stash, and a stop message stays here
        is_full = len(self.changes) >= MOST_CHANGES or (change is None and len(newest.held) >= MOST_CHANGES)
        if result is SAME and is_full:
            self.cell.dispatcher.end_message()  # if the actor is cancelled while it waits, the change is stored nevertheless
            return self.wait_stored(min(len(self.changes), MOST_CHANGES) - 1)
        return result

    def _run_handler(self, ctx: Any, message: Any, ask_id: AskId | None) -> Handled:
        """Run the program's handler, and let the watchdog see its message."""
        item = self.inbox.current
        token = current_attempt.set(self._attempt(ask_id))
        try:
            if item is not None:
                return self._handle_stored(ctx, item)
            return self.state.handle(ctx, message, self.changes.revision, self._add_to_change)
        finally:
            current_attempt.reset(token)

    def _handle_stored(self, ctx: Any, item: StoredItem) -> Handled:
        """Run the program's handler for a message from the store. The resulting change also deletes the message there.

        If the handler fails, the store counts the failure, and the message is read again.

        Raises:
            StoredMessageFailure: contains the failure.
        """
        self.inbox.current = None  # the next message may come from the mailbox
        stash = self.cell.extras.stash
        stash.stored = item
        try:
            if isinstance(item.message, CastyError):  # it cannot be decoded
                raise item.message
            change, result, calls = self.state.handle(ctx, item.message, self.changes.revision, self._add_to_change)
            if self.cell.extras.stash.stored is not None:  # the handler has not stashed it
                change = change or Change(self.changes.revision)
                self.inbox.succeeded(item, change)
            if change is not None:
                change.cause = item
            return change, result, calls
        except BaseException as error:
            failure = as_failure(error)
            if failure is None:  # the task is cancelled
                raise
            change = Change(self.changes.revision, cause=item)
            self.inbox.failed(item, change)  # if it is in the stash, it is skipped there
            self._add(change)
            self.cell.ref.put_next([MESSAGES_WAITING])
            raise StoredMessageFailure(failure) from None
        finally:
            stash.stored = None

    def _add_to_change(self, change: Change | None, calls: list[HeldCall]) -> Change | None:
        """Add the messages and timers of a handler to its change. Recipients then get only `MESSAGES_WAITING`."""
        change = self._add_keyed_answer(change, calls)
        if change is not None and change.deletes_state:  # cancel the earlier timers, but not those of this handler
            calls[:0] = [HeldTimer(self.cell.extras.timers.cancel, name) for name in self.inbox.timers]
        for place, call in enumerate(calls):
            if type(call) is HeldMessage:
                change = change or Change(self.changes.revision)
                calls[place] = self._store_message(change, call)
            elif type(call) is HeldTimer:
                change = change or Change(self.changes.revision)
                calls[place] = self._store_timer(change, call)
        if change is not None and change.erases_until:
            cause: StoredItem | None = self.cell.extras.stash.stored
            if cause is not None:
                change.erases_until = min(change.erases_until, cause.stored.position)
            on_erased: Callable[[], object] = self._on_erased
            calls.append(HeldCall(on_erased))
        if change is not None and (change.timers or change.deletes_state):
            self.inbox.update_timers(change)
        return change

    def _on_erased(self) -> None:
        if self.changes.is_empty:  # otherwise, a later message has already created a new state
            self.cell.policy.on_erased()

    def _store_message(self, change: Change, call: HeldMessage) -> HeldCall:
        """Add a message for an entity to a change. Returns the call that remains for the time after the commit."""
        key = call.recipient.shard_type, call.recipient.entity_id
        check_key(self.cell.path, "the id of an entity", key[1])
        if key[0] == self.key[0]:  # this program reads the message, perhaps after a restart
            self._codec.check_declared(call.message)
        change.messages.append(StoredMessage(*key, self._codec.encode_message(call.message)))
        return HeldCall(call.func, MessagesWaiting(may_start=len(change.messages) <= MOST_STARTED))

    def _store_timer(self, change: Change, call: HeldTimer) -> HeldCall:
        """Add a timer that was set or cancelled to a change. Returns the call for `_change_timers`."""
        if not call.name:
            raise UsageError(f"{self.cell.path}: a timer needs a name")
        check_key(self.cell.path, "the name of a timer", call.name)
        change.timers[call.name] = None
        if call.once is None:
            return call
        delay, message = call.once
        self._codec.check_declared(message)
        change.timers[call.name] = StoredMessage(*self.key, self._codec.encode_message(message), call.name, delay)
        return HeldTimer(call.func, call.name, delay, MESSAGES_WAITING, None)

    def _change_timers(self, calls: list[HeldCall]) -> list[HeldCall]:
        """Change the timers, so that the next handler finds them changed. Returns the calls that wait for the commit.

        New timers begin to run after the commit.
        """
        timers, waiting = self.cell.extras.timers, list[HeldCall]()
        for call in calls:
            if not isinstance(call, HeldTimer):
                waiting.append(call)
            elif call.is_start:
                name, delay, message, interval = call.args
                start: Callable[..., object] = timers.start_reserved
                waiting.append(HeldCall(start, timers.reserve(name, message, interval), delay))
            else:
                timers.cancel(call.name)
        return waiting

    def _add(self, change: Change) -> None:
        change.made_at, change.method = self.cell.runtime.clock(), self.cell.meter.method
        self.changes.add(change)
        if self.cell.runtime.tracer is not None:
            change.span = self.cell.runtime.tracer.begin_commit(self.cell)
        if self.changes.is_empty:
            self._claim_expires = current_time() + self._claim_lifetime
        self._on_changed(self)

    def _add_answer(self, slot: ReplySlot, ask_id: AskId | None, change: Change | None, calls: list[HeldCall]) -> None:
        """Store the answer to an ask with the change, unless the ask waits for a later answer in the stash."""
        if slot.held_by is self.cell.ref:  # the handler has put the message into the stash
            if held_reply(slot, calls) is None:
                return
            self.cell.extras.stash.detach(slot)
            slot.held_by = self.cell.present
        if change is not None and ask_id is not None and slot.key is None:
            stored_id = format_ask_id(ask_id)
            self._answering.add(stored_id)
            change.answers.append(StoredAnswer(stored_id, encode_reply(held_reply(slot, calls), self._codec)))

    def _add_keyed_answer(self, change: Change | None, calls: list[HeldCall]) -> Change | None:
        """Store the answer to an ask with a key, also without a change of state. If that raises, the handler has failed."""
        slot = self.cell.present.slot
        if slot is None or slot.key is None or not (change or calls):
            return change
        reply = held_reply(slot, calls)
        if reply is None and slot.held_by is self.cell.ref:  # the message waits in the stash
            return change
        change = change or Change(self.changes.revision)
        change.answers.append(keyed_answer(self.key, slot.key, reply, self._codec))
        return change

    def renew_snapshot(self) -> None:
        """Store the present state as a snapshot, in place of an outdated one."""
        change = self.state.renew_snapshot(self.changes.revision)
        if change is not None:
            self._add(change)

    def holds_reply(self, slot: ReplySlot) -> bool:
        """Whether the message of an ask was handled, and its reply waits for a commit."""
        return any(each is slot for change in self.changes for each in change.asks)

    def has_timer(self, name: str) -> bool:
        """Whether a timer waits in the store, or will wait there after the commit."""
        return name in self.inbox.timers

    def expire_claim(self) -> None:
        """Do not trust the claim of an empty row any longer."""
        self._claim_expires = -math.inf

    @property
    def has_expired_claim(self) -> bool:
        """Whether its row may be gone. Then the actor claims it again before the next message."""
        return self.changes.is_empty and current_time() >= self._claim_expires

    @property
    def is_storing(self) -> bool:
        """Whether there are changes that are not stored yet, or the end of an attempt."""
        return bool(self.changes) or self.attempts.is_ending(self)

    async def wait_stored(self, most_changes: int = 0) -> None:
        """Wait until no more than ``most_changes`` changes are unstored, or all are lost."""
        while len(self.changes) > most_changes:
            await self._waiting.park()

    async def _read_messages(self, limit: int) -> list[StoredMessage]:
        """Read the messages that wait in the store, after the commits that delete the handled ones."""
        await self.wait_stored()
        return await self._read_from_store((self.key, limit))

    # --- After the commit ---------------------------------------------------------------------------------------------

    def on_stored(self, changes: list[Change]) -> None:
        """Make the calls that have waited for these changes."""
        now = self.cell.runtime.clock()
        for change in changes:
            if change.span is not None:
                change.span.end()
            if change.method is not None:
                change.method.committing.add(now - change.made_at)
            if change.held:
                self._context.run(self._make_calls, change.held)
            for answer in change.answers:
                self._answering.discard(answer.ask_id)
        if self._waiting:
            self._waiting.unpark_all()

    def lose(self, error: AskError) -> None:
        """The changes cannot be stored. All asks that wait fail, and the actor stops, or restarts if it is a singleton."""
        self._loss = error
        for item in self.cell.mailbox.items:
            if type(item) is AskedMessage:
                repeat_or_fail(item.slot, error)
        self.inbox.timers.clear()
        for change in self.changes.lose():
            if change.span is not None:
                change.span.end(error)
            for slot in change.asks:
                repeat_or_fail(slot, error)
            drop_calls(change.held)
        self._waiting.unpark_all()
        if not self.cell.ended and not self.cell.policy.recovers_lost_changes(error):
            self.cell.stop(self.cell.runtime.settings.grace)

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """See `Watcher`."""
        del self.state  # otherwise it would stay until the next garbage collection, because `inbox` refers to this object
        self._on_changed(self)

    def _make_calls(self, calls: list[HeldCall]) -> None:
        """Make the held calls of a handler. This sends its replies."""
        for call in calls:
            try:
                call()
            except Exception as error:  # the state is stored, so the handler cannot fail any more
                text = "%s has stored its state, but could not send something that depends on it"
                if self.cell.runtime.repeat_log.allows_failure(self.cell.path, error):
                    self.cell.runtime.log.error(text, self.cell.path, exc_info=error)
                drop_calls([call])


class DurableState:
    """The state of one durable actor. It is also kept in encoded form, because a failed handler may have changed the object.

    Parameters:
        path: path of the actor, for errors.
        behavior: the durable behaviour.
        codec: encodes states and events.
        on_snapshot_failed: called with the path and the reason if a snapshot is left out.

    Attributes:
        value: the state after the last message, as a later start would read it.
        runner: runs the methods of an entity; None for other behaviours.
    """

    def __init__(
        self, path: str, behavior: Durable[Any], codec: StateCodec, on_snapshot_failed: Callable[[str, str], None]
    ) -> None:
        codec.declare(*behavior.stored_types())
        self.value: Any = None
        self._path = path
        self._behavior = behavior
        self.runner: MethodRunner | None = behavior.runner if isinstance(behavior, DurableMethods) else None
        self._accepted: set[type] = set()  # other classes than that of the initial state, see `_is_accepted`
        self._codec = codec
        self._encoded: bytes | None = None  # None stands for the initial state
        self._events: list[bytes] = []  # the events after the encoded state
        self._event_bytes = 0
        self._snapshot_revision = 0
        self._failed_snapshot = 0  # the revision at which the last snapshot was left out
        self._on_snapshot_failed = on_snapshot_failed

    @property
    def is_event_sourced(self) -> bool:
        """Whether the state is computed from events."""
        return self._behavior.on_event is not None

    def load(self, encoded: bytes | None, revision: int) -> None:
        """Begin with a stored state, or with the initial one. `replay` adds the later events of event-sourced actors.

        Raises:
            EncodeError: the initial state cannot be stored.
            DecodeError: the stored state cannot be read, or the handler does not accept its class.
        """
        self._keep(encoded, revision)
        expected = self._behavior.state_type if isinstance(self._behavior, DurableMethods) else None
        state = self._initial_state() if encoded is None else self._codec.decode(encoded, expected)
        if not self._is_accepted(state):
            raise DecodeError(
                f"the annotation of the handler does not allow the class of the stored state, {name_of(type(state))}: "
                "allow both classes, and convert the state in the handler"
            )
        self.value = state

    def encoded(self) -> bytes | None:
        """The state after the last message, without the changes of a running method; None if it cannot be encoded."""
        if self._encoded is not None and not self._events:
            return self._encoded
        try:
            return self._codec.encode(self.value if self.is_event_sourced else self._behavior.initial_state, check=False)
        except EncodeError:
            return None

    def is_outdated(self, encoded: bytes | None) -> bool:
        """Whether a stored state is a snapshot that has to be built again."""
        return is_outdated(self._codec, self._behavior, encoded)

    def renew_snapshot(self, revision: int) -> Change | None:
        """Return the change that stores the present state as a snapshot; None if it cannot be stored."""
        change = Change(revision)
        self.value = self._add_snapshot(change, self.value)
        if change.state is None:
            return None
        self._keep(change.state, revision)
        return change

    def replay(self, event: bytes) -> None:
        """Apply a stored event to the state."""
        self.value = self._apply(self.value, self._codec.decode(event))
        self._add_events((event,))

    def restart(self, behavior: Durable[Any] | None = None) -> None:
        """Decode the newest state again, after a failure."""
        if behavior is not None:
            self._behavior = behavior
            self._accepted.clear()
        events, encoded = self._events, self._encoded
        self.load(encoded, self._snapshot_revision)
        for event in events:
            self.replay(event)

    def handle(
        self, ctx: Any, message: Any, revision: int, add_to_change: Callable[[Change | None, list[HeldCall]], Change | None]
    ) -> Handled:
        """Handle a message.

        Parameters:
            ctx: context of the actor.
            message: the message.
            revision: revision of the present state.
            add_to_change: adds the messages and timers of the handler to its change. If it fails, the handler has failed.

        Raises:
            UsageError: the handler has returned neither a state nor an instruction.
            EncodeError: the new state or an event cannot be stored.
            Exception: an exception of the handler or of ``add_to_change``. After any exception, the state is the former one.
        """
        calls = start_holding()
        try:
            result = self._behavior.on_command(ctx, self.value, message)
            value, change = self.value, None
            if result is SAME or result is STOPPED or result is UNHANDLED:
                pass  # this case comes first, so that reads are fast
            elif isinstance(result, Persisted):
                persisted: Persisted[Any] = result  # pyright: ignore[reportUnknownVariableType] # a handler may return anything
                value, change, result = self._persist(persisted, revision)
            elif type(result) is MethodResult:
                value, change = self._change_of_method(result, revision)
                result = SAME
            else:
                value, change = self._change(result, revision + 1)
                result = SAME
            change = add_to_change(change, calls)
        except BaseException:
            drop_calls(calls)
            self.restart()
            raise
        finally:
            stop_holding()
        self.value = value
        if change is not None and change.state_revision != UNCHANGED:
            self._keep(change.state, change.revision)
        elif change is not None and change.events:
            self._add_events(change.events)
        return change, result, calls

    def _change(self, result: Any, revision: int) -> tuple[Any, Change | None]:
        """The state that the handler has returned, and the change that stores it; None if the state is the former one."""
        if result is DELETED or result is ERASED:
            erases_until = LAST_POSITION if result is ERASED else 0
            return self._initial_state(), Change(revision, None, revision, erases_until=erases_until)
        if not self._is_state(result):
            raise self._refuse(result)
        self._check_class(result)
        encoded, state = self._codec.encode_with_copy(result)
        return state, None if encoded == self._encoded else Change(revision, encoded, revision)

    def _change_of_method(self, result: MethodResult, revision: int) -> tuple[Any, Change | None]:
        """Like `_change`, for an entity with methods. Events are stored together with the state, so none is replayed."""
        if result.is_discarded:
            self.restart()
            return self.value, None
        revision += max(1, len(result.events))
        if result.deletes:
            return self._initial_state(), Change(revision, None, revision, erases_until=NO_MESSAGES)
        self._check_class(result.state)
        encoded, state = self._codec.encode_with_copy(result.state)
        if not result.events and encoded == (self._encoded or self._codec.encode(self._initial_state(), check=False)):
            return state, None
        index = () if self.runner is None else self.runner.index_of(state)
        return state, Change(revision, encoded, revision, result.events, ((),) * len(result.events), index=index)

    def _is_state(self, result: object) -> bool:
        if self.is_event_sourced or result is None:
            return False
        return type(result) is type(self.value) or not (isinstance(result, Behavior) or inspect.isawaitable(result))

    def _persist(self, result: Persisted[Any], revision: int) -> tuple[Any, Change | None, Behavior[Any]]:
        """The state after the events of the handler, their change, and the instruction for the runtime."""
        if not self.is_event_sourced:
            raise UsageError(f"{self._path}: Behaviors.persisted(...) belongs to Behaviors.event_sourced")
        then = SAME if result.then is None else result.then
        if then is not SAME and then is not STOPPED:
            raise UsageError(f"{self._path}: after persisted(...) comes Behaviors.same() or stopped(), not {then!r}")
        if not result.events:
            if result.reply is not None:
                result.reply()
            return self.value, None, then
        state = self.value
        encoded, copies = zip(*map(self._codec.encode_with_copy, result.events), strict=True)
        for event in copies:  # a replay must lead to the same state
            state = self._apply(state, event)
        tags = tuple(map(self._tags, result.events))
        if result.reply is not None:
            result.reply()  # what it sends waits for the commit
        change = Change(revision + len(encoded), events=encoded, tags=tags)
        policy = self._behavior.snapshot_policy
        if policy is not None and change.revision - max(self._snapshot_revision, self._failed_snapshot) >= policy.n_events:
            state = self._add_snapshot(change, state)
        return state, change, then

    def _add_snapshot(self, change: Change, state: Any) -> Any:
        """Add a snapshot to a change if possible. Returns the state as a later start reads it."""
        try:
            change.state, state = self._encode_snapshot(state)
        except EncodeError as error:
            self._failed_snapshot = change.revision
            self._on_snapshot_failed(self._path, str(error))
        else:
            change.state_revision, change.has_snapshot = change.revision, True
        return state

    def _encode_snapshot(self, state: Any) -> tuple[bytes, Any]:
        self._check_class(state)
        return encode_snapshot(self._codec, self._behavior, state, origin_of(self._encoded, self._snapshot_revision))

    def _apply(self, state: Any, event: Any) -> Any:
        """Return the state after an event."""
        on_event = self._behavior.on_event
        assert on_event is not None
        state = on_event(state, event)
        if state is None:
            raise UsageError(f"{self._path}: on_event returned None for {event!r:.200}: return the new state")
        return state

    def _check_class(self, state: Any) -> None:
        """Raise an `EncodeError` if the actor could not start with a new state."""
        if not self._is_accepted(state):
            raise EncodeError(f"the annotation of the handler does not allow a state of the class {name_of(type(state))}")

    def _is_accepted(self, state: Any) -> bool:
        """Whether the annotation of the handler allows the class of a state. Only data classes are checked."""
        cls = type(cast("object", state))
        if cls is not type(self._behavior.initial_state) and cls not in self._accepted:
            types = self._behavior.state_types()
            allowed = [generic_origin(runtime_class(each)) for each in types if each is not type(None)]
            if allowed and all(map(is_data, allowed)) and not isinstance(state, tuple(allowed)):
                return False
            self._accepted.add(cls)  # reading the annotation again for each change would take long
        return True

    def _tags(self, event: Any) -> tuple[str, ...]:
        """The tags of a new event."""
        if self._behavior.tags is None:
            return ()
        tags: object = self._behavior.tags(event)
        if isinstance(tags, str) or not isinstance(tags, Iterable):
            raise UsageError(f"{self._path}: tags returned {tags!r:.200} for {event!r:.200}: return a list of tags")
        found: tuple[str, ...] = tuple(tags)
        for tag in found:
            check_key(self._path, "the tag", tag)
        return found

    def _refuse(self, result: Any) -> UsageError:
        """The error for a handler that has returned neither a state nor an instruction."""
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            return UsageError(f"{self._path}: {ASYNC_HANDLER}")
        if self.is_event_sourced:
            return UsageError(
                f"{self._path}: an event-sourced handler returned {result!r}: return Behaviors.persisted([event]), or "
                "Behaviors.same()"
            )
        return UsageError(f"{self._path}: a durable handler returned {result!r}: return the new state, or Behaviors.same()")

    def _initial_state(self) -> Any:
        """A new copy of the initial state, because handlers may change the object."""
        state = self._behavior.initial_state
        try:
            return self._codec.encode_with_copy(state)[1]
        except EncodeError:
            if self.is_event_sourced:  # only its events are stored
                return state
            raise

    def _keep(self, encoded: bytes | None, snapshot_revision: int) -> None:
        """Keep an encoded state for `restart`, instead of the one before and its events."""
        self._encoded = encoded
        self._snapshot_revision = snapshot_revision
        self._events = []
        self._event_bytes = 0

    def _add_events(self, events: tuple[bytes, ...]) -> None:
        """Keep events for `restart`. If they take more memory than the state, keep the state instead."""
        self._events += events
        self._event_bytes += sum(map(len, events))
        if self._event_bytes > max(KEPT_EVENTS, 4 * len(self._encoded or b"")):
            self._event_bytes = 0
            with suppress(EncodeError):  # the state of an event-sourced actor may contain anything
                self._keep(self._encode_snapshot(self.value)[0], self._snapshot_revision)


class ChangeQueue(list[Change]):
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
        is_unclear: whether a commit has begun, and its result is not known. If it has failed, renew the claim.
        is_lost: whether another owner has claimed the actor, or the store has refused a change for good.
    """

    def __init__(self, claim: StateClaim, stored: StoredState) -> None:
        super().__init__()
        self.begin(claim, stored)
        self.is_unclear: bool = False
        self.is_lost: bool = False
        self._number = 0  # of the present commit
        self._sent = 0  # the number of changes in the present commit
        self._singles = 0  # the number of changes that get a commit of their own; see `refused`

    def begin(self, claim: StateClaim, stored: StoredState) -> None:
        """Continue with a new claim, and the row that it has found. No changes wait."""
        self.claim: StateClaim = claim
        self.revision: int = stored.revision
        self.loaded_revision: int = stored.revision
        self.loaded_commit: int = stored.last_commit
        self.is_empty: bool = stored.is_empty
        self._last_commit = stored.last_commit

    def add(self, change: Change) -> None:
        """Add a change."""
        self.append(change)
        if change.revision != self.revision:
            self.is_empty = change.state is None and change.state_revision == change.revision
        self.revision = change.revision

    def drop_snapshots(self) -> bool:
        """Remove the snapshots from the changes. Returns whether there were any."""
        changes = [change for change in self if change.has_snapshot]
        for change in changes:
            change.state, change.state_revision, change.has_snapshot = None, UNCHANGED, False
        return bool(changes)

    def next_commit(self, at: float, number: int) -> StateCommit:
        """Begin to commit the waiting changes. A change that erases the past is always the first one of its commit.

        Parameters:
            at: time in seconds since 1970.
            number: random number of the commit.
        """
        changes = [self[0], *takewhile(lambda change: not (self._singles or change.erases_until), self[1:])]
        self._number, self._sent, self.is_unclear = number, len(changes), True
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
            answers=tuple(change.answers),
            last_commit=self._last_commit,
            cancels_timers=any(each.deletes_state for each in changes),
            erases_until=change.erases_until,
            index=change.index,
        )

    def accepted(self) -> list[Change]:
        """The commit was accepted. Returns its changes."""
        changes = self[: self._sent]
        del self[: self._sent]
        self._last_commit, self.is_unclear = self._number, False
        self._singles = max(0, self._singles - 1)
        return changes

    def refused(self, *, was_alone: bool) -> None:
        """The commit has had no effect. If it had no other actors, its changes are committed one by one from now on."""
        self.is_unclear = False
        if was_alone:
            self._singles = max(self._singles, self._sent)

    def renewed_claim(self) -> StateClaim:
        """The claim that finds out whether a failed commit has taken effect. It is the same for each attempt."""
        return replace(self.claim, number=self._number, former=self.claim.number)

    def reclaimed(self, stored: StoredState | None) -> list[Change]:
        """The claim was renewed, because a commit has failed and may have taken effect.

        Parameters:
            stored: the row that the claim has found; None if the store has refused the claim.

        Returns:
            The changes of the commit if it has taken effect. Otherwise none. Then the changes have to be committed again,
            unless `is_lost` is set.
        """
        self.claim, self.is_unclear = replace(self.claim, number=self._number), False
        if stored is not None and stored.last_commit == self._number:
            return self.accepted()
        self.is_lost = stored is None or stored.last_commit != self._last_commit
        return []

    def told(self) -> Iterator[tuple[Any, tuple[int, int] | None]]:
        """`Change.told` of all changes. Those of an unclear commit come with its number, and with that of the last one."""
        for place, change in enumerate(self):
            commits = (self._number, self._last_commit) if self.is_unclear and place < self._sent else None
            yield from ((message, commits) for message in change.told)

    def lose(self) -> list[Change]:
        """The changes cannot be stored any more. Returns all of them."""
        changes, self.is_lost = self.copy(), True
        self.clear()
        return changes


class ActorInbox:
    """Reads the messages of an actor from the store.

    A message stays in the store until the actor has handled it, so the next read returns it again. The inbox remembers which
    messages are already in the mailbox or the stash.

    Parameters:
        cell: the actor.
        decode: decodes a message.
        read: reads the actor's messages, at most as many as its argument says; see `StateStore.messages`.
        on_newer: see `DurableActor`.

    Attributes:
        current: the message that the actor handles now, if it comes from the store.
        timers: the names of the timers that wait in the store after all changes so far. For timers that an earlier instance
            started, only those that are due next.
    """

    def __init__(
        self,
        cell: ActorCell[Any],
        decode: Callable[[bytes], Any],
        read: Callable[[int], Awaitable[list[StoredMessage]]],
        on_newer: Callable[[int, CastyError], None],
    ) -> None:
        self.current: StoredItem | None = None
        self.timers: dict[str, None] = {}
        self._cell = cell
        self._decode_message = decode
        self._read = read
        self._on_newer = on_newer
        self._unhandled: dict[int, StoredItem] = {}  # in the mailbox or the stash, or unreadable here; by position
        self._repeated: set[int] = set()  # positions of messages that may have been under way during a crash
        self._repeats_left = 0  # how many more messages the former owner may have handled without a commit

    def expect_repeats(self) -> None:
        """The former owner has crashed. It may have begun to handle as many messages as an actor reads at once."""
        self._repeats_left = MOST_MESSAGES

    @property
    def has_repeats(self) -> bool:
        """Whether messages are left that may have been under way during a crash."""
        return bool(self._repeated or self._repeats_left)

    def is_repeated(self, item: StoredItem) -> bool:
        """Whether a message may have been under way during a crash."""
        return item.stored.position in self._repeated or item.stored.attempts > 0

    def has(self, position: int) -> bool:
        """Whether the actor has read a stored message, and has not handled it."""
        return position in self._unhandled

    async def read(self) -> None:
        """Put the waiting messages at the front of the mailbox, and set timers for those that are due later."""
        self._cell.dispatcher.drop_requests()
        limit = MOST_MESSAGES + len(self._unhandled)
        found = await self._read(limit)
        items: list[object] = []
        is_blocked, due = False, 0
        for stored in found:
            if stored.name and stored.position not in self._unhandled:
                self.timers[stored.name] = None
            if stored.name and stored.delay:
                self._cell.extras.timers.restore(stored.name, stored.delay, MESSAGES_WAITING)
            if stored.is_future:
                continue
            due += 1
            if self._repeats_left:
                self._repeated.add(stored.position)
            if stored.position in self._unhandled:
                continue
            is_blocked = is_blocked or (stored.failures > 0 and stored.delay > 0)
            if is_blocked:  # a failed message or timer that is not due yet holds back the later ones
                continue
            items.append(self._decode(stored))
        if due < limit:
            self._repeats_left = 0
        if due >= limit and not is_blocked:  # otherwise, a search wakes the actor when the failed message is due
            items.append(MESSAGES_WAITING)
        self._cell.ref.put_next(items)
        self._cell.meter.backdate(len(items))

    def _decode(self, stored: StoredMessage) -> StoredItem:
        """A message that cannot be decoded fails when its turn comes."""
        try:
            cause, message = split_context(self._decode_message(stored.message))
        except CastyError as error:
            cause, message = None, error
        item = self._unhandled[stored.position] = StoredItem(self._begin, stored, message, cause)
        return item

    def _begin(self, item: StoredItem) -> bool:
        """The turn of a message has come. Returns False if it must not be handled."""
        if cast("DurableActor", self._cell.extras.durable).inbox is not self:
            return False  # the actor has lost its changes, and has loaded its state and its messages again
        if self._unhandled.get(item.stored.position) is not item:
            return False  # its timer was cancelled, or it is read again after a failure
        if isinstance(item.message, StateVersionError | UnknownTypeNameError):  # it stays until this node is updated
            self._on_newer(item.stored.position, item.message)
            return False
        if item.stored.name:  # the timer has fired
            self.timers.pop(item.stored.name, None)
            self._cell.extras.timers.cancel(item.stored.name)
        self.current = item
        return True

    # --- Results of the handler ---------------------------------------------------------------------------------------

    def succeeded(self, item: StoredItem, change: Change) -> None:
        """The actor has handled a message. The change also deletes it from the store."""
        if self._unhandled.pop(item.stored.position, None) is None:
            return  # the handler has cancelled the timer of this message, or has set it again
        change.handled.append(item.stored.position)
        self._repeated.discard(item.stored.position)
        self._repeats_left = max(0, self._repeats_left - 1)

    def skip(self, item: StoredItem) -> None:
        """The present message was set aside instead of being handled."""
        self.current = None
        self._unhandled.pop(item.stored.position, None)
        self._repeated.discard(item.stored.position)

    def forget_unhandled(self) -> None:
        """The next read returns the present message and all later ones again."""
        self.current = None
        self._unhandled.clear()

    def failed(self, item: StoredItem, change: Change) -> None:
        """The handler has failed. The message and all later ones are read again."""
        failures = item.stored.failures + 1
        self.forget_unhandled()
        change.failed.append(item.stored.position)
        if failures == MOST_FAILURES:
            text = "%s has failed %d times on a stored message, which is set aside. " + RETRY_ADVICE
            if _may_log_set_aside(self._cell):
                self._cell.runtime.log.error(text, self._cell.path, failures, item.stored.position)
            self._cell.runtime.dead_letter(item.message, self._cell.ref, f"set aside after {failures} failures")

    def update_timers(self, change: Change) -> None:
        """Timers were cancelled or set again, or messages were erased. Those in the mailbox are not handled any more."""
        cancelled = [item for item in self._unhandled.values() if change.removes(item.stored)]
        for item in cancelled:
            self.succeeded(item, change)
        for name, stored in change.timers.items():
            if stored is None:
                self.timers.pop(name, None)
            else:
                self.timers[name] = None
