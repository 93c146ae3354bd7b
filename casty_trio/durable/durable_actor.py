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

`DurableState` and `ChangeQueue` are state machines without I/O.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from msgspec.structs import replace

from casty_trio.actors.keyed_asks import keyed_ask_id
from casty_trio.actors.mailbox import MESSAGES_WAITING, MessagesWaiting, StoredItem, UnclearMessage
from casty_trio.actors.refs import AskedMessage, format_ask_id, repeat_or_fail
from casty_trio.actors.signals import StoredMessageFailure
from casty_trio.durable.answers import encode_reply, keyed_answer, repeat_reply
from casty_trio.durable.changes import Change, ChangeQueue
from casty_trio.durable.cleanup import kept_seconds
from casty_trio.durable.inbox import RETRY_ADVICE, ActorInbox, may_log_set_aside
from casty_trio.durable.poison_messages import Attempt, Attempts, current_attempt
from casty_trio.durable.state import DurableState, Handled
from casty_trio.errors import (
    AskError,
    CastyError,
    EncodeError,
    PoisonMessageError,
    StaleOwnerError,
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
)
from casty_trio.model.behavior import (
    SAME,
    UNHANDLED,
    MethodRunner,
)
from casty_trio.model.context import Behavior
from casty_trio.model.failures import unhandled_error
from casty_trio.model.traced_message import bare_message
from casty_trio.serialization.encoding_errors import name_of
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.stores.state_store import (
    StoredAnswer,
    StoredMessage,
    check_key,
)

if TYPE_CHECKING:
    from casty_trio.actors.cell import ActorCell
    from casty_trio.actors.refs import AskId, ReplySlot
    from casty_trio.durable.store_calls import StoreCalls
    from casty_trio.model.ref import ActorRef

MOST_CHANGES: Final = 256
"""Unstored changes at which an actor waits for the store. Replies of messages that change nothing have a similar limit."""

MOST_STARTED: Final = 1_000
"""Messages of one handler after which entities do not start at once. Thousands would block the event loop for seconds, so
`PersistenceService` starts them step by step."""

HARMED_NODE: Final = "its handler has blocked or ended a node"

UNCLEAR: Final = "its node has lost the store, and its change may not be stored"

Key: TypeAlias = tuple[str, str]
"""Kind and id under which the state of an actor is stored."""

Result: TypeAlias = Behavior[Any] | Awaitable[Any] | None
"""The result of a handler for the actor's runtime."""


def _run_at_once(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that is never suspended."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("Result", end.value)
    raise AssertionError(f"{coroutine!r} waits")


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
        if reason == HARMED_NODE or may_log_set_aside(self.cell):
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
