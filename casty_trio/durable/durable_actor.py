"""One durable actor: it takes each message from the mailbox to the commit, and then to the reply.

1. `DurableActor.handle` makes sure that the message has had no effect so far. A repeated ask gets its stored reply instead.
   A message that may have been under way during a crash passes through `Attempts`, because it may be the reason.
2. The `Runner` gets a `Transaction` with the state and the message, and returns an `Outcome`.
3. `DurableActor._accept` puts the outcome into the `ChangeQueue`. Meanwhile, the actor handles further messages. If the
   outcome changes nothing, its reply waits only for the earlier changes of the actor.
4. `PersistenceService` commits the changes, and `DurableActor.on_stored` makes the held calls, such as the reply.

`ActorInbox` reads messages from the store. A message is deleted there in the commit of its outcome.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from casty_trio.actors.cell import ActorCell
from casty_trio.actors.keyed_asks import keyed_ask_id
from casty_trio.actors.mailbox import MessagesWaiting, StoredItem, UnclearMessage
from casty_trio.actors.refs import AskId, ReplySlot, format_ask_id, repeat_or_fail
from casty_trio.actors.signals import StoredMessageFailure
from casty_trio.durable.actor_handle import ActorHandle
from casty_trio.durable.answers import encode_reply, repeat_reply
from casty_trio.durable.changes import ChangeQueue
from casty_trio.durable.cleanup import kept_seconds
from casty_trio.durable.inbox import RETRY_ADVICE, ActorInbox
from casty_trio.durable.outcome import Outcome
from casty_trio.durable.poison_messages import Attempt, Attempts, current_attempt
from casty_trio.durable.runner import Runner
from casty_trio.durable.state import DurableState
from casty_trio.durable.store_calls import StoreCalls
from casty_trio.durable.transaction import ActorStorage, Key, Transaction
from casty_trio.errors import AskError, CastyError, EncodeError, PoisonMessageError, StaleOwnerError
from casty_trio.event_loop import ParkingLot, current_time
from casty_trio.failure_guards import as_failure
from casty_trio.held_calls import HeldCall, drop_calls, held_reply
from casty_trio.model.behavior import SAME, UNHANDLED
from casty_trio.model.context import Behavior
from casty_trio.model.failures import unhandled_error
from casty_trio.model.ref import ActorRef
from casty_trio.model.traced_message import bare_message
from casty_trio.serialization.encoding_errors import name_of
from casty_trio.stores.state_store import StoredAnswer, StoredMessage

MAX_CHANGES: Final = 256
"""Unstored changes at which an actor waits for the store. Replies of messages that change nothing have a similar limit."""

HARMED_NODE: Final = "its handler has blocked or ended a node"

UNCLEAR: Final = "its node has lost the store, and its change may not be stored"

Result: TypeAlias = Behavior[Any] | Awaitable[Any] | None
"""The result of a handler for the cell."""


class DurableActor:
    """Passes the messages of one actor to its runner, and holds back what they cause until it is stored.

    Parameters:
        cell: the actor.
        storage: its state, and its place in the store.
        runner: runs the code of the program.
        changes: the outcomes that are not stored yet.
        calls: calls the store.
        attempts: records attempts to handle messages.
        read_messages: reads the messages that wait for an actor, at most as many as the number says; see
            `StateStore.messages`.
        on_newer: called with the position of a stored message that only an updated node can read.
        on_changed: called when there are changes to commit, and when the actor has ended.

    Attributes:
        key: kind and id under which the state is stored.
        inbox: the messages from the store.
        running: the attempt whose method awaits now; None at other times.
    """

    def __init__(
        self,
        cell: ActorCell[Any],
        storage: ActorStorage,
        runner: Runner,
        changes: ChangeQueue,
        calls: StoreCalls,
        attempts: Attempts,
        read_messages: Callable[[tuple[Key, int]], Awaitable[list[StoredMessage]]],
        on_newer: Callable[[int, CastyError], None],
        on_changed: Callable[[DurableActor], None],
    ) -> None:
        self.cell: ActorCell[Any] = cell
        self._actor = ActorHandle(cell)
        self.inbox: ActorInbox = ActorInbox(self._actor, self._decode_stored, self._read_messages, on_newer)
        self.key: Key = storage.key
        self.state: DurableState = storage.state
        self.changes: ChangeQueue = changes
        self.runner: Runner = runner
        self.attempts: Attempts = attempts
        self.running: Attempt | None = None
        self._storage = storage
        self._codec = storage.codec
        self._calls = calls
        self._clock = cell.runtime.clock
        self._read_from_store = read_messages
        self._on_changed = on_changed
        self._answering: set[str] = set()  # asks whose answers are not stored yet
        self._context: Context = copy_context()
        self._loss: AskError | None = None  # why its changes are lost
        self._waiting = ParkingLot()  # tasks that wait until changes are stored
        self._claim_lifetime = kept_seconds(cell.runtime.all_settings) / 2  # while the row is empty; see `cleanup`
        self._claim_expires = current_time() + self._claim_lifetime

    def __repr__(self) -> str:
        return f"<DurableActor {self._actor.path}>"

    # --- 1. Has the message had an effect already? --------------------------------------------------------------------

    def handle(self, ctx: object, message: object) -> Result:
        """Handle one message. `ActorCell` calls this method in place of the program's handler."""
        if type(message) is MessagesWaiting:  # from a timer of the actor; `Dispatcher` handles the requests of others
            return self.inbox.read()
        if self.has_expired_claim:
            return self._claim_again(message)
        if type(message) is UnclearMessage:
            return self._handle_unclear(message)
        item = self.inbox.current
        if item is not None and self.inbox.is_repeated(item):
            return self._repeat_stored(item)
        slot = self._actor.current_ask
        ask_id = None if slot is None else slot.ask_id if slot.key is None else keyed_ask_id(self.key, slot.key)
        if slot is not None and ask_id is not None:
            if slot.repeated:
                self._actor.drop_stashed_copy(slot)
            if slot.repeated or slot.key is not None or (self._answering and format_ask_id(ask_id) in self._answering):
                return self._answer_again(message, slot, ask_id)
        return self._run(message, slot, ask_id)

    async def _claim_again(self, message: object) -> Result:
        """Claim an empty row again, because it may have been removed or deleted. Then handle the message."""
        is_stored = self.inbox.current is not None
        self.inbox.forget_unhandled()  # another owner may have handled them meanwhile
        self._actor.read_stored_messages_next()
        await self.wait_stored()
        if self._loss is not None:
            if self._actor.current_ask is not None:
                repeat_or_fail(self._actor.current_ask, self._loss)
            return None
        claim, stored = replace(self.changes.claim, number=self._calls.new_number(), former=0), None
        with suppress(StaleOwnerError):
            stored = await self._calls.claim(self._actor.path, claim)
        self._claim_expires = current_time() + self._claim_lifetime
        if stored is not None and stored.is_empty:
            self.changes.begin(claim, stored)
            self.state.move_to(stored.revision)
        else:  # there is another owner: the store refuses this commit, so the actor stops as any previous owner does
            self._queue(Outcome(self.changes.revision))
        return None if is_stored else self.handle(None, message)

    def _handle_unclear(self, unclear: UnclearMessage) -> Result:
        """Handle a message of the previous owner, unless its commit has taken effect."""
        try:
            message = self._codec.decode(unclear.message)
        except CastyError as error:
            self._actor.dead_letter(unclear, f"{UNCLEAR}: {error}")
            return None
        if self.changes.loaded_commit == unclear.commit_before:
            return self._run(message, None, None)
        if self.changes.loaded_commit != unclear.commit:  # a further owner has changed the row
            self._actor.dead_letter(message, UNCLEAR)
        return None

    async def _answer_again(self, message: object, slot: ReplySlot, ask_id: AskId) -> Result:
        """Repeat the reply to an ask that was handled before, or handle it now."""
        await self.wait_stored()
        stored = await self._storage.read_answer(format_ask_id(ask_id))
        if slot.closed:  # the asker has given up, or repeats the message once more
            return None
        if self._loss is not None:
            repeat_or_fail(slot, self._loss)
            return None
        if stored is not None and repeat_reply(self._actor.path, slot, stored, self._codec):
            return None
        if slot.key is not None and not slot.repeated:
            return self._run(message, slot, ask_id)
        return await self._repeat_ask(message, slot, ask_id)

    async def _repeat_ask(self, message: object, slot: ReplySlot, ask_id: AskId) -> Result:
        """Handle an ask whose previous attempts have had no effect, or set it aside."""

        def is_open() -> bool:
            return not slot.closed and not self._actor.is_in_stash(slot)  # nothing works for a message in the stash

        async with self.attempts.repeat(self, ask_id, is_open) as may_run:
            if may_run:
                return None if slot.closed else self._run(message, slot, ask_id)
        name, advice = f"the ask {format_ask_id(ask_id)}", "Correct the handler before you ask again"
        slot.fail(PoisonMessageError(self._report_set_aside(message, name, advice, HARMED_NODE)))
        return None

    async def _repeat_stored(self, item: StoredItem) -> Result:
        """Handle a stored message that may have been under way during a crash, or set it aside."""
        stored: StoredMessage = item.stored
        try:
            async with self.attempts.repeat(self, stored.position, lambda: self.inbox.current is item) as may_run:
                if may_run:
                    return self._run(item.message, None, None)
        except BaseException:
            if self.inbox.current is item:  # the actor was cancelled before the handler, and may restart
                self.inbox.forget_unhandled()
            raise
        self.inbox.skip(item)
        self._report_stored(item, HARMED_NODE)
        return None

    # --- 2. The runner ------------------------------------------------------------------------------------------------

    def _run(self, message: object, slot: ReplySlot | None, ask_id: AskId | None) -> Result:
        """Handle a message that has had no effect so far."""
        item = self.inbox.current
        if self.runner.waits_for_commits:
            if self.changes:
                return self._run_after_commits(message, slot, ask_id)
            if slot is not None and slot.closed:  # the caller has gone before the method has started
                self._actor.count_as(None)
                return None
            if self._loss is not None:
                self._give_up(slot, self._loss)
                return None
        transaction = Transaction(self._storage, self.changes.revision, message, slot, ask_id, item)
        if item is not None and isinstance(item.message, CastyError):  # it cannot be decoded
            return self._accept(transaction, transaction.roll_back(item.message))
        token = current_attempt.set(self._attempt(ask_id))  # for the watchdog
        try:
            result = self.runner.run(transaction)
        finally:
            current_attempt.reset(token)
        if isinstance(result, Outcome):
            return self._accept(transaction, result)
        return self._await_outcome(transaction, result)

    async def _run_after_commits(self, message: object, slot: ReplySlot | None, ask_id: AskId | None) -> Result:
        self.running = self._attempt(ask_id)
        try:
            await self.wait_stored()
        except BaseException:
            self._read_again()
            raise
        finally:
            self.running = None
        self._actor.measure_from_now()
        return self._run(message, slot, ask_id)

    async def _await_outcome(self, transaction: Transaction, running: Coroutine[Any, Any, Outcome]) -> Result:
        self.running = self._attempt(transaction.ask_id)
        token = current_attempt.set(self.running)
        try:
            outcome = await running
        finally:
            self.running = None
            current_attempt.reset(token)
        if self._loss is None:
            return self._accept(transaction, outcome)
        drop_calls(outcome.held)
        self._give_up(transaction.slot, self._loss)
        if outcome.failure is not None and as_failure(outcome.failure) is None:
            raise outcome.failure
        return None

    def _attempt(self, ask_id: AskId | None) -> Attempt | None:
        """The attempt to handle the current message; None if the message cannot come again."""
        item = self.inbox.current
        message_id: int | AskId | None = ask_id if item is None else item.stored.position
        return None if message_id is None else (self, message_id)

    def _give_up(self, slot: ReplySlot | None, loss: AskError) -> None:
        """Leave the current message to the next owner."""
        self.inbox.forget_unhandled()
        if slot is not None:
            repeat_or_fail(slot, loss)

    def _read_again(self) -> None:
        """The actor was cancelled, and may continue. If its message comes from the store, it has to read it again."""
        if self.inbox.current is not None:
            self.inbox.forget_unhandled()
            self._actor.read_stored_messages_next()

    # --- 3. The outcome -----------------------------------------------------------------------------------------------

    def _accept(self, transaction: Transaction, outcome: Outcome) -> Result:
        """Queue an outcome for the store, and keep its calls until all changes that it has seen are stored."""
        slot, item = transaction.slot, transaction.item
        if outcome.failure is not None:
            return self._fail(outcome, item)
        if outcome.verdict != "ok":
            self._actor.count_as(outcome.verdict)
        if outcome.refusal:
            return self._refuse(outcome, transaction.message, item)
        if outcome.timers or outcome.deletes_state:
            self._remove_messages(outcome, None if outcome.is_stashed else item)
        if item is not None:
            self.inbox.current, outcome.cause = None, item
            if not outcome.is_stashed:
                self.inbox.succeeded(item, outcome)
        is_change = outcome.needs_commit
        if slot is not None:
            self._add_answer(outcome, slot, transaction.ask_id if is_change else None)
        if is_change:
            self._queue(outcome)
        elif not self.changes:  # the handler has seen nothing that is not stored
            self._make_calls(outcome.held)
            return outcome.then
        else:
            self.changes[-1].held += outcome.held
        return self._wait_with_newest(transaction, outcome)

    def _remove_messages(self, outcome: Outcome, cause: StoredItem | None) -> None:
        """Apply the timers and the deletion of an outcome to the timers and stored messages in memory."""
        if outcome.deletes_state:  # this cancels the earlier timers, but not those of this handler
            self._actor.cancel_timers(self.inbox.timers)
            outcome.timers = dict.fromkeys(self.inbox.timers) | outcome.timers
        if outcome.erases_until:
            if cause is not None:
                outcome.erases_until = min(outcome.erases_until, cause.stored.position)
            on_erased: Callable[[], object] = self._on_erased
            outcome.held.append(HeldCall(on_erased))
        self.inbox.update_timers(outcome)
        if outcome.timers:
            outcome.held = self._actor.change_timers(outcome.held)

    def _on_erased(self) -> None:
        if self.changes.is_empty:  # otherwise, a later message has already created a new state
            self._actor.on_erased()

    def _add_answer(self, outcome: Outcome, slot: ReplySlot, ask_id: AskId | None) -> None:
        """Store the reply to an ask under ``ask_id``, if there is one. An ask in the stash gets its reply later."""
        if outcome.is_stashed:
            if held_reply(slot, outcome.held) is None:
                return
            self._actor.detach_from_stash(slot)
        if ask_id is not None and slot.key is None:  # `Transaction` has stored the reply to a key
            stored_id = format_ask_id(ask_id)
            self._answering.add(stored_id)
            outcome.answers.append(StoredAnswer(stored_id, encode_reply(held_reply(slot, outcome.held), self._codec)))
        if outcome.then is UNHANDLED:
            fail: Callable[[AskError], object] = slot.fail
            outcome.held.append(HeldCall(fail, unhandled_error(self._actor.path)))

    def _wait_with_newest(self, transaction: Transaction, outcome: Outcome) -> Result:
        """Tie a message to the newest change, on which its reply depends. The actor waits if too much is not stored."""
        newest = self.changes[-1]
        if transaction.slot is not None:
            newest.asks.append(transaction.slot)
        elif transaction.item is None and not (outcome.is_stashed or self._actor.has_to_stop):
            # A stashed message moves with the stash, and a stop message stays here.
            newest.told += [transaction.message] if outcome is newest or outcome.held else []
        is_full = len(self.changes) >= MAX_CHANGES or (outcome is not newest and len(newest.held) >= MAX_CHANGES)
        if outcome.then is SAME and is_full:
            self._actor.end_message()  # if the actor is cancelled while it waits, the change is stored nevertheless
            return self.wait_stored(min(len(self.changes), MAX_CHANGES) - 1)
        return outcome.then

    def _fail(self, outcome: Outcome, item: StoredItem | None) -> Result:
        """Store what has to be known about a failed attempt, and raise its failure in the cell."""
        error, outcome.failure = outcome.failure, None
        assert error is not None
        failure = as_failure(error)
        if failure is None:  # the actor is cancelled
            self._read_again()
        elif item is not None:
            outcome.cause, error = item, StoredMessageFailure(failure)
            self.inbox.failed(item, outcome, failure)  # if it is in the stash, it is skipped there
            self._actor.read_stored_messages_next()
        if outcome.needs_commit:
            self._queue(outcome)
            if failure is not None and item is None:
                return self._raise_when_stored(failure)
        try:
            raise error
        finally:
            del error, failure  # their traceback refers to this frame: leave no cycle

    async def _raise_when_stored(self, failure: Exception) -> None:
        """The caller may try again as soon as it has the error. Then any owner has to find the record of this attempt."""
        await self.wait_stored()
        raise failure

    async def _refuse(self, outcome: Outcome, message: object, item: StoredItem | None) -> None:
        """Set a message aside whose method has refused it, because no caller would see that."""
        if outcome.needs_commit:
            self._queue(outcome)
        if item is None:
            self._actor.dead_letter(message, outcome.refusal)
            return
        try:
            await self.wait_stored()
            await self._calls.retry(partial(self.attempts.set_aside, self, item.stored.position, outcome.refusal))
        except BaseException:
            self._read_again()
            raise
        self.inbox.skip(item)
        self._report_stored(item, outcome.refusal)

    def _queue(self, outcome: Outcome) -> None:
        self._actor.measure_commit(outcome)
        self.changes.add(outcome)
        if self.changes.is_empty:
            self._claim_expires = current_time() + self._claim_lifetime
        self._on_changed(self)

    # --- 4. After the commit ------------------------------------------------------------------------------------------

    def on_stored(self, outcomes: list[Outcome]) -> None:
        """Make the calls that have waited for these outcomes."""
        now = self._clock()
        for outcome in outcomes:
            if outcome.span is not None:
                outcome.span.end()
            if outcome.method is not None:
                outcome.method.committing.add(now - outcome.made_at)
            if outcome.held:
                self._context.run(self._make_calls, outcome.held)
            for answer in outcome.answers:
                self._answering.discard(answer.ask_id)
        if self._waiting:
            self._waiting.unpark_all()

    def _make_calls(self, calls: list[HeldCall]) -> None:
        for call in calls:
            try:
                call()
            except Exception as error:  # noqa: BLE001 - the state is stored, so the handler cannot fail any more
                self._actor.log_failed_send(error)
                drop_calls([call])

    def lose(self, error: AskError) -> None:
        """The changes cannot be stored. All asks that wait fail, and the actor stops, or restarts if it is a singleton."""
        self._loss = error
        for slot in self._actor.queued_asks():
            repeat_or_fail(slot, error)
        self.inbox.close()
        for outcome in self.changes.lose():
            if outcome.span is not None:
                outcome.span.end(error)
            for slot in outcome.asks:
                repeat_or_fail(slot, error)
            drop_calls(outcome.held)
        self._waiting.unpark_all()
        self._actor.on_changes_lost(error)

    def told_messages(self) -> list[object]:
        """The messages, other than asks, that another owner has to handle if this one stores no more changes."""
        items: list[object] = []
        for message, commits in self.changes.told():
            try:
                items.append(message if commits is None else UnclearMessage(self._codec.encode(message), *commits))
            except EncodeError as error:
                self._actor.dead_letter(message, f"{UNCLEAR}: {error}")
        return items

    async def set_cause_aside(self, reason: str) -> None:
        """The store refuses the oldest change. If a stored message has caused it, the actor does not get this one again.

        Raises:
            StoreUnavailableError: the message is not set aside.
        """
        item = self.changes[0].cause
        if item is not None:
            await self.attempts.set_aside(self, item.stored.position, reason)
            self._report_stored(item, reason)

    def _report_stored(self, item: StoredItem, reason: str) -> None:
        stored: StoredMessage = item.stored
        name = f"the timer {stored.name!r}" if stored.name else "a stored message"
        self._report_set_aside(item.message, name, RETRY_ADVICE % stored.position, reason)

    def _report_set_aside(self, message: object, name: str, advice: str, reason: str) -> str:
        """Log a message that is set aside, and turn it into a dead letter. Returns the line in the log."""
        content = self.runner.method_of(message) or name_of(type(message))
        text = f"{self._actor.path}: {name} ({content}) is set aside, because {reason}. {advice}"
        self._actor.log_set_aside(text, always=reason == HARMED_NODE)
        self._actor.dead_letter(message, f"set aside, because {reason}")
        return text

    # --- For the cell and the service ---------------------------------------------------------------------------------

    def forget(self) -> None:
        """An operator has deleted the actor. It continues with its initial state; changes that are under way get lost."""
        self._actor.cancel_timers(self.inbox.timers)
        self.inbox.timers.clear()
        self.state.load(None, self.changes.revision)
        self.changes.is_empty, self._claim_expires = True, -math.inf

    def renew_snapshot(self) -> None:
        """Store the current state as a snapshot, in place of an outdated one."""
        outcome = Outcome(self.changes.revision)
        new_state = self.state.add_snapshot(outcome, self.state.value)
        if outcome.has_snapshot:
            self.state.advance(new_state, outcome)
            self._queue(outcome)

    def holds_reply(self, slot: ReplySlot) -> bool:
        """Whether the message of an ask was handled, and its reply waits for a commit."""
        return any(each is slot for outcome in self.changes for each in outcome.asks)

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

    async def wait_stored(self, max_changes: int = 0) -> None:
        """Wait until no more than ``max_changes`` changes are unstored, or all are lost."""
        while len(self.changes) > max_changes:
            await self._waiting.park()

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """See `Watcher`."""
        del self.state, self._storage  # `inbox` refers to this object, so they would stay until a garbage collection
        self._on_changed(self)

    async def _read_messages(self, limit: int) -> list[StoredMessage]:
        """Read the messages that wait in the store, after the commits that delete the handled ones."""
        await self.wait_stored()
        return await self._read_from_store((self.key, limit))

    def _decode_stored(self, encoded: bytes) -> Any:
        message = self._codec.decode_message(encoded)
        self.runner.check_known(bare_message(message))
        return message
