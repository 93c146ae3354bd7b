"""Loads and stores the state of all durable actors of one system.

Actors load their state in their own tasks. One task commits the changes of all actors, up to `BATCH` actors in one
transaction. If the store fails, the task tries again with growing delays, and changes and their replies wait. If the store
keeps refusing the data of one actor, this actor stops; see `durable.store_calls`.

Messages from durable actors to entities, and those of fired timers, wait in the store. After the commit, the sender's node
sends the request `MessagesWaiting` to the recipient. The recipient reads its stored messages before it handles later ones.
The request is lost if a node crashes. So each node also searches the store regularly for due messages of its entities, and
starts these entities if necessary. Before each search, it turns the rows of the outbox into such messages.
If an entity is not durable, its messages are deleted before it handles them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import anyio
from anyio.lowlevel import checkpoint
from msgspec.structs import replace

from casty_trio.actors.hosted_actor import HostedActor
from casty_trio.actors.mailbox_items import MESSAGES_WAITING
from casty_trio.actors.meters import Durations
from casty_trio.actors.refs import AskedMessage
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.durable.actor_handle import ActorHandle
from casty_trio.durable.behavior_runner import BehaviorRunner
from casty_trio.durable.cleanup import Cleanup
from casty_trio.durable.durable_actor import IN_DOUBT, DurableActor
from casty_trio.durable.event_reader import EventReader, check_tag
from casty_trio.durable.event_retention import EventRetention
from casty_trio.durable.histories import Histories
from casty_trio.durable.inbox import MAX_MESSAGES, ActorInbox
from casty_trio.durable.index_backfill import IndexBackfill
from casty_trio.durable.message_handler import MessageHandler
from casty_trio.durable.outcome import Outcome
from casty_trio.durable.pending_commits import PendingCommits
from casty_trio.durable.poison_messages import Attempts
from casty_trio.durable.projections import list_projections, problem_of_reset, projection_actor, reset_projection
from casty_trio.durable.runner import DurableMethods, Runner
from casty_trio.durable.snapshot_cache import origin_of
from casty_trio.durable.state import DurableState
from casty_trio.durable.store_calls import (
    BATCH,
    EVENT_BATCH,
    REPLY_BATCH,
    BatchedCalls,
    BatchQueue,
    RefusalError,
    StoreCalls,
    checked_list,
)
from casty_trio.durable.transaction import ActorStorage, Key
from casty_trio.errors import (
    ActorFailedError,
    AskError,
    CastyError,
    DecodeError,
    OutcomeUnknownError,
    StaleOwnerError,
    StoreUnavailableError,
    UnknownActorError,
    UsageError,
)
from casty_trio.event_loop import current_time
from casty_trio.logs import ThrottledLogger, family_of
from casty_trio.model.behavior import Behaviors, Durable, DurableHandler
from casty_trio.model.context import Behavior
from casty_trio.model.entity import EntityInfo
from casty_trio.model.events import StateRecovered, StateRecoveryFailed
from casty_trio.model.failures import UnstorableIdError
from casty_trio.model.projection import Projection, ProjectionStatus
from casty_trio.stores.age import count_age
from casty_trio.stores.state_index import IndexValues, StatePage, StateQuery, UnindexedState
from casty_trio.stores.state_store import (
    DueMessage,
    StateClaim,
    StateCommit,
    StoredEvent,
    StoredHistory,
    StoredMessage,
    StoredState,
    check_key,
    is_storable,
)

if TYPE_CHECKING:
    from casty_trio.actors.cell import ActorCell
    from casty_trio.actors.local_refs import LocalRef
    from casty_trio.actors.runtime import ActorRuntime
    from casty_trio.serialization.state_codec import StateCodec

BATCH_BYTES: Final = 16 * 1024 * 1024
"""A commit that has reached this size takes no further actors."""

FAIL_EARLY: Final = 0.25
"""Seconds before its deadline at which an ask fails while the store is unavailable. A time-out would hide the reason."""

DEADLINE_INTERVAL: Final = 0.05
"""Seconds between two checks of the deadlines of asks."""

MAX_REPLY_AGE: Final = 600.0
"""Seconds of the age counter for which the replies to asks are kept, in case they are repeated. Longer than `REPEAT_FOR`,
because the last repetition may arrive late, and the counter may be one `AGE_STEP` ahead."""

SEARCH_INTERVAL: Final = 1.0
"""Seconds between two searches for messages that nobody has read. A search ends when it has woken `BATCH` actors, because
all of them load their state then."""

FULL_SEARCH_INTERVAL: Final = 60.0
"""Seconds after which the searches begin with the oldest message again."""

COUNT_INTERVAL: Final = 5.0
"""Seconds between two counts of the messages that have failed."""

MAX_COUNTED: Final = 100

RELEASE_INTERVAL: Final = 1.0
"""Seconds between two releases of the claims of stopped actors. One call takes many, so that it hardly delays commits.
The search for actors that an operator has deleted follows each release."""


class PersistenceService:
    """The durable actors of one system. `CurrentBehavior` calls `begin` for a durable behaviour.

    Parameters:
        runtime: the actors of the system.
        calls: calls the store.
        codec: encodes states and events.
        message_codec: encodes messages. They may contain refs to any actors.
        wake_entity: called with kind and id of an entity for which messages wait. Returns whether it belongs to this node.
        forget_entity: see `Cleanup`.

    Attributes:
        attempts: finds poison messages.
        commits: the durations of the successful commits.
        stored: the number of stored changes.
        set_aside: the number of messages that are set aside in the whole store, at most `MAX_COUNTED`.
        retrying: the same for the messages that have failed, and are tried again.
    """

    def __init__(
        self,
        runtime: ActorRuntime,
        calls: StoreCalls,
        codec: StateCodec,
        message_codec: StateCodec,
        wake_entity: Callable[[str, str], bool] = lambda kind, entity_id: False,
        forget_entity: Callable[[str, str, bool], bool] = lambda kind, entity_id, has_new_state: False,
    ) -> None:
        self._nursery = ServiceNursery(runtime.name)
        self.attempts: Attempts = Attempts(runtime, self._nursery, calls)
        self._histories = Histories(calls, runtime.all_settings.link.max_message)
        self._store = calls.store
        self.calls: StoreCalls = calls
        self._runtime = runtime
        self._throttled_log = ThrottledLogger(runtime.log, runtime.env.now)
        self._retention = EventRetention(runtime, self._nursery, calls, self._throttled_log)
        self._codec = codec
        self._message_codec = message_codec
        self._actors: dict[Key, DurableActor] = {}
        self._wake_entity = wake_entity
        self._reads = BatchedCalls[tuple[Key, int], list[StoredMessage]](self._read_messages, lambda request: request[0])
        self._replies = BatchedCalls[str, bytes | None](self._read_replies, lambda ask_id: ask_id, REPLY_BATCH)
        self._replays = BatchedCalls[tuple[Key, int], list[StoredEvent]](self._replay, lambda request: request[0], 1)
        self._woken: set[Key] = set()  # actors that a search has woken, and that have not read their messages
        self._newer: set[int] = set()  # positions of messages that only an updated node can read
        self._has_more_actors = False  # whether this node has got a shard since the last search
        self._loading: dict[ActorCell[Any], Key] = {}  # actors that wait for their state
        self._cleanup = Cleanup(calls, runtime.all_settings, self._actors, self._loading, forget_entity)
        self._changed = BatchQueue[DurableActor](lambda actor: actor.key)  # actors with changes that are not stored yet
        self._ended_claims: dict[Key, StateClaim] = {}  # of stopped actors, until they are released
        self._unchecked: list[DurableActor] = []  # see `check_claims`
        self._wakeup = anyio.Event()
        self.commits: Durations = Durations()
        self.stored: int = 0
        self.set_aside: int = 0
        self.retrying: int = 0
        self.outbox_emptied_at: float | None = None  # in scheduler time; None on a system that moves no rows
        runtime.shutdown.add_limited_step("actors", "storing the last changes", self._wait_stored)

    @property
    def actor_count(self) -> int:
        """The number of running durable actors."""
        return len(self._actors)

    @property
    def unstored(self) -> int:
        """The number of changes that are not stored yet."""
        return sum(len(actor.changes) for actor in self._changed)

    @property
    def changed_actors(self) -> Collection[DurableActor]:
        """The actors with changes that are not stored yet."""
        return self._changed

    @property
    def loading_since(self) -> list[float]:
        """For each actor that waits for its state, when it started to wait, in scheduler time."""
        return [cell.busy_since for cell in self._loading if cell.busy_since is not None]

    @property
    def deleted_events(self) -> int:
        """The number of events that were deleted, because their ``event_retention`` was over."""
        return self._retention.deleted

    async def find(self, query: StateQuery) -> StatePage | list[UnindexedState]:
        """Read a page of states. If the index is incomplete, return at most one state that it lacks instead."""
        page = await self.calls.retry(partial(self._store.find, query))
        if page is not None:
            return page
        unindexed = partial(checked_list, self._store.unindexed, of=UnindexedState)
        return await self.calls.retry(partial(unindexed, query.kind, [field for field, _ in query.values], "", 1))

    def fill_index(self, kind: str, fields: Sequence[str], values_of: Callable[[bytes], IndexValues]) -> None:
        """Add the indexed fields of a type to the rows that lack them, from now on; see `IndexBackfill`."""
        self._nursery.start_soon(IndexBackfill(self.calls, self._throttled_log, kind, fields, values_of).run, "index")

    # --- Events -------------------------------------------------------------------------------------------------------

    def read_events(self, types: tuple[type, ...], tag: str | None, after: int, follow: bool) -> EventReader[Any]:
        """See `ActorSystem.persisted_events`."""
        check_tag(tag)
        return EventReader[Any](self.calls, self._codec, types, tag, after, follow, self._throttled_log)

    async def read_history(self, kind: str, entity_id: str, after: int, seen: int | None) -> StoredHistory:
        """See `Histories.read`."""
        return await self._histories.read(kind, entity_id, after, seen)

    def retain_events(self, shard_type: str, seconds: float) -> None:
        """Apply the ``event_retention`` of a sharded type."""
        self._retention.keep(shard_type, "", seconds)

    def projection_actor(self, name: str | None, projection: Projection) -> Behavior[Any]:
        """Return the behaviour that runs a projection."""
        if name is None:
            raise UsageError("a projection needs a name, under which its position is stored")
        read_after = partial(self.read_events, projection.event_types, projection.tag, follow=True)
        read_after(0)  # checks the classes and the tag now: the actor may start much later
        runtime = self._runtime
        return projection_actor(name, projection, self.calls, read_after, lambda: runtime.uid if runtime.clustered else 0)

    async def projections(self) -> tuple[ProjectionStatus, ...]:
        """See `ActorSystem.projections`."""
        return await self.calls.retry(lambda: list_projections(self._store, self._runtime.env.wall_time()))

    async def reset_projection(self, name: str, force: bool) -> None:
        """See `ActorSystem.reset_projection`."""
        if not force and (problem := await self.calls.retry(partial(problem_of_reset, self._store))):
            raise UsageError(f"{problem}: pass force=True if {name!r} does not need them")
        if not await self.calls.retry(partial(reset_projection, self._store, name, self.calls.new_number())):
            raise UnknownActorError(f"no projection with the name {name!r} has run on this store")

    # --- Actors -------------------------------------------------------------------------------------------------------

    async def begin(self, ref: LocalRef[Any], behavior: Durable[Any]) -> Behavior[Any]:
        """Load the state of an actor, and return the behaviour that handles its messages.

        Raises:
            StaleOwnerError: a later owner has loaded the state.
            StateVersionError: a newer version of the program has stored it.
            StoreUnavailableError: the store keeps refusing the row of this actor.
            UsageError: the actor has no id.
        """
        cell = ref.cell
        key, cluster, token = self._identity(cell, behavior)
        actor = self._actors.get(key)
        if actor is not None and actor.cell is cell:
            if actor.changes.is_lost:
                raise StaleOwnerError(f"{cell.path} was claimed by another owner, and stops")
            actor.state.restart(behavior)
            actor.runner = self._runner_for(cell, behavior)
            cell.ref.accept(MESSAGES_WAITING)  # the restart has ended the timers: set them again, after unstashed messages
            return Behaviors.receive(MessageHandler(actor, self.calls).handle)
        self._loading[cell] = key
        member = self._runtime.uid if cell.policy.is_hosted else 0
        claim = StateClaim(*key, self.calls.new_number(), cluster, token, member=member)
        try:
            while actor is not None and actor.cell.ended and actor.changes:
                await actor.wait_stored()  # the last changes of the previous actor
                actor = self._actors.get(key)
            started_at = current_time()
            actor, stored = await self._claim(cell, behavior, claim)
            events = await self._recover(actor, stored)
        except Exception as error:
            if actor is not None and actor.cell is cell:
                self._release(actor)
            self._runtime.publish(StateRecoveryFailed, cell.ref, error)
            raise
        finally:
            del self._loading[cell]
        self._actors[key] = cell.extras.durable = actor
        cell.ref.add_watcher(actor)
        self._histories.wake(key)  # a commit of the previous owner may have come late
        if behavior.entity_id is not None:
            self._retention.keep(*key, behavior.event_retention)
        if self._runtime.tracer is not None:
            now = self._runtime.env.wall_time()
            cell.current.loaded = now - (current_time() - started_at), now
        self._runtime.publish(StateRecovered, cell.ref, current_time() - started_at, events)
        if stored.has_messages:
            actor.inbox.knows_all_timers = False
            await actor.inbox.read()
        return Behaviors.receive(MessageHandler(actor, self.calls).handle)

    def _runner_for(self, cell: ActorCell[Any], behavior: Durable[Any]) -> Runner:
        if isinstance(behavior, DurableMethods):
            return behavior.runner
        assert isinstance(behavior, DurableHandler)
        return BehaviorRunner(behavior, ActorHandle(cell), self._codec)

    async def _claim(
        self, cell: ActorCell[Any], behavior: Durable[Any], claim: StateClaim
    ) -> tuple[DurableActor, StoredState]:
        """Claim the row of an actor. Returns the actor, whose state is not loaded yet, and the row."""
        key = claim.kind, claim.entity_id
        state = DurableState(cell.path, behavior, self._codec, self._on_snapshot_failed)
        has_stopped_here = self._ended_claims.pop(key, None) is not None
        stored = await self.calls.claim(cell.path, claim)
        actor = DurableActor(
            cell,
            ActorStorage(cell.path, key, state, self._message_codec, self._replies.get_all),
            self._runner_for(cell, behavior),
            PendingCommits(claim, stored),
            self.calls,
            self.attempts,
            self._reads.get,
            self._on_newer,
            self._update_actor,
        )
        if stored.interrupted and not has_stopped_here:
            actor.inbox.expect_repeats()
        return actor, stored

    async def check_not_stored(self, cell: ActorCell[Any]) -> None:
        """Check that an entity has no stored state. It is not durable here, although others of its type are durable.

        Raises:
            UsageError: it has one, and would continue without it.
        """
        entity = cell.context.entity
        if not is_storable(entity.entity_id):
            return
        stored = await self.calls.retry(partial(self._store.read, entity.shard_type, entity.entity_id))
        if stored is not None and (stored.state is not None or stored.state_revision < stored.revision):
            raise UsageError(
                f"{cell.path} has a stored state, and its type is not durable here: update this node, or stop all nodes "
                "before you start a version in which the type is no longer durable"
            )

    def _identity(self, cell: ActorCell[Any], behavior: Durable[Any]) -> tuple[Key, int, tuple[int, int]]:
        """The key of an actor's state, and the cluster and fencing token of its owner."""
        entity: EntityInfo | None = None
        with suppress(UsageError):
            entity = cell.context.entity
        if entity is None:
            if behavior.entity_id is None:
                raise UsageError(
                    f"{cell.path} is durable: its behaviour needs an entity_id=, under which its state is stored"
                )
            check_key(cell.path, "the entity_id", behavior.entity_id)
            return ("", behavior.entity_id), 0, (0, 0)
        if behavior.entity_id is not None:
            raise UsageError(f"{cell.path} is an entity, and its state is stored under its own id: leave entity_id= out")
        check_key(entity.shard_type, "the id", entity.entity_id, UnstorableIdError)
        return (entity.shard_type, entity.entity_id), entity.cluster, entity.fencing_token

    async def _recover(self, actor: DurableActor, stored: StoredState) -> int:
        """Load the state of an actor from its row and its events. Returns the number of replayed events."""
        if stored.state_revision < stored.revision and not actor.state.is_event_sourced:
            raise UsageError(
                f"{actor.cell.path} was event-sourced, and its state is in its events: keep Behaviors.event_sourced, or "
                "update this node if others run a newer program"
            )
        path = actor.cell.path
        if actor.state.is_outdated(stored.state):
            origin = origin_of(stored.state, stored.state_revision)
            if await self._load(actor, origin.state, origin.revision) == stored.revision:
                actor.renew_snapshot()
                return stored.revision - origin.revision
            text = "%s keeps the snapshot of another version of its state, because earlier events were deleted"
            self._throttled_log.warning(("outdated snapshot", family_of(path)), text, path)
        revision = await self._load(actor, stored.state, stored.state_revision)
        if revision < stored.revision:
            raise DecodeError(
                f"{path} cannot compute its state, because the store has lost events after revision "
                f"{revision}: restore them, or delete the actor with `python -m casty_trio state delete`"
            )
        return revision - stored.state_revision

    async def _load(self, actor: DurableActor, state: bytes | None, revision: int) -> int:
        """Begin with a state, and replay the events after its revision until one is missing. Returns the last revision."""
        actor.state.load(state, revision)
        while revision < actor.changes.revision:
            events = await self._replays.get((actor.key, revision))
            if not events or events[-1].revision != revision + len(events):
                break
            for event in events:
                actor.state.replay(event.event)
            revision = events[-1].revision
        return revision

    def _on_snapshot_failed(self, path: str, reason: str) -> None:
        text = "%s stores its events without a snapshot, so its next start takes longer: %s"
        self._throttled_log.warning(("failed snapshot", family_of(path)), text, path, reason)

    async def _replay(self, requests: list[tuple[Key, int]]) -> list[list[StoredEvent]]:
        """Read the next events of one actor after a revision."""
        [(key, revision)] = requests
        call = partial(checked_list, self._store.replay, *key, revision, EVENT_BATCH, of=StoredEvent)
        return [await self.calls.attempt("replay", call)]

    def _update_actor(self, actor: DurableActor) -> None:
        """An actor has new changes, or has ended. An ended actor is forgotten when its changes are stored."""
        if actor.changes:
            self._changed.setdefault(actor, 0)
            self._wakeup.set()
        elif actor.cell.ended and self._actors.get(actor.key) is actor:
            del self._actors[actor.key]
            self._cleanup.on_actor_ended(actor.key)
            self._release(actor)

    def _release(self, actor: DurableActor) -> None:
        """End the claim of a stopped actor soon. The next owner takes a claim that has not ended as the sign of a crash."""
        if not actor.inbox.has_repeats:
            self._ended_claims[actor.key] = actor.changes.claim

    async def _release_claims(self) -> None:
        """Release the claims of stopped actors. If that fails, empty rows stay, and some attempts are recorded in vain."""
        while self._ended_claims:
            claims = [self._ended_claims.pop(key) for key in list(islice(self._ended_claims, BATCH))]
            with suppress(StoreUnavailableError):
                await self.calls.attempt("release", partial(self._store.release, claims))
            if len(claims) < BATCH:
                break

    async def _release_regularly(self) -> None:
        while True:
            await anyio.sleep(RELEASE_INTERVAL)
            await self._release_claims()
            await self._cleanup.forget_deleted()

    # --- Messages from other durable actors, and from fired timers ----------------------------------------------------

    async def _read_messages(self, requests: list[tuple[Key, int]]) -> list[list[StoredMessage]]:
        keys, limit = [key for key, _ in requests], max(limit for _, limit in requests)
        found: dict[Key, list[StoredMessage]] = {key: [] for key in keys}
        call = partial(checked_list, self._store.messages, keys, limit, of=StoredMessage)
        for message in await self.calls.attempt("messages", call):
            found[message.kind, message.entity_id].append(message)
        self._woken.difference_update(keys)
        return list(found.values())

    async def _read_replies(self, ask_ids: list[str]) -> list[bytes | None]:
        return await self.calls.retry(partial(checked_list, self._store.replies, ask_ids, of=bytes | None, rows=ask_ids))

    def take_messages(self, ref: LocalRef[Any]) -> Awaitable[None] | None:
        """Read the messages that wait for an actor in the store. The actor awaits the result before it handles others."""
        cell, actor = ref.cell, ref.cell.extras.durable
        if isinstance(actor, DurableActor):
            return actor.inbox.read()
        try:
            entity = cell.context.entity
        except UsageError:  # no entity: a client may send `MessagesWaiting` to any service
            return None
        if not is_storable(entity.entity_id):  # the store would fail, and be called again and again
            return None
        return self._take(cell, (entity.shard_type, entity.entity_id))

    async def _take(self, cell: ActorCell[Any], key: Key) -> None:
        """Take the messages of an entity that is not durable, and put them before its other messages."""
        actor = ActorHandle(cell)
        actor.drop_read_requests()
        take = partial(checked_list, self._store.take_messages, *key, MAX_MESSAGES, of=StoredMessage)
        stored = await self.calls.retry(take)
        self._woken.discard(key)
        messages: list[Any] = []
        for each in stored:
            try:
                messages.append(self._message_codec.decode_message(each.message))
            except CastyError as error:
                self._runtime.log.error("a stored message for %s cannot be read: %s", cell.path, error)
                self._runtime.dead_letter(error, cell.ref, "a stored message that cannot be read")
        if len(stored) >= MAX_MESSAGES:
            messages.append(MESSAGES_WAITING)
        actor.put_stored_messages(messages)

    def _on_newer(self, position: int, error: CastyError) -> None:
        """An actor cannot read a message of a newer version or an unknown class. Do not wake actors for it."""
        self._newer.add(position)
        self._throttled_log.warning(str(error), "stored messages wait: %s", error)

    def inbox_of(self, key: Key) -> ActorInbox:
        """The inbox of an actor that has loaded its state."""
        return self._actors[key].inbox

    def search_messages(self) -> None:
        """More entities belong to this node: search for all messages that wait for them."""
        self._has_more_actors = True

    def wake_actor(self, kind: str, entity_id: str, position: int) -> bool:
        """Ask an actor to read a stored message. Returns False if it is on another node, or has the message already."""
        actor = self._actors.get((kind, entity_id))
        if actor is None:
            return bool(kind) and self._wake_entity(kind, entity_id)  # other actors read their messages when they start
        if actor.inbox.has(position):
            return False
        actor.cell.ref.accept(MESSAGES_WAITING)  # also if its mailbox is full
        return True

    async def _search(self) -> None:
        """Wake the actors of this node whose messages nobody has read, for example because their sender has crashed.

        Any number of messages may wait for actors that cannot start. So each search continues where the last one has ended.
        Otherwise, these messages could hide the later ones. After the newest message, the searches begin with the oldest
        one again: once a minute, or earlier if this node has got another shard.
        """
        last, restart_at, woken = None, current_time() + FULL_SEARCH_INTERVAL, 0
        has_backlog = await self._move_outbox()
        while True:
            found = await self.calls.retry(partial(checked_list, self._store.waiting, last, BATCH, of=DueMessage))
            for message in found:
                key = message.kind, message.entity_id
                if message.is_held or key in self._woken or message.position in self._newer:
                    continue
                if self.wake_actor(*key, message.position):
                    self._woken.add(key)
                    woken += 1
            if len(found) == BATCH:
                last = found[-1]
            elif self._has_more_actors or current_time() >= restart_at:
                last, restart_at = None, current_time() + FULL_SEARCH_INTERVAL
                self._has_more_actors = False
                self._woken.clear()
                self._newer.clear()  # a database may use positions again after it has lost some messages
            if len(found) < BATCH or woken >= BATCH:
                woken = 0
                if not has_backlog:  # otherwise, moving takes the place of the pause
                    await anyio.sleep(SEARCH_INTERVAL)
                has_backlog = await self._move_outbox()

    async def _move_outbox(self) -> bool:
        """Turn the rows of the outbox into stored messages, until the next search is due. Returns whether more rows wait."""
        if not self._runtime.clustered:  # the rows are for entities, and a system that only reads events may not write
            return False
        end = current_time() + SEARCH_INTERVAL
        if self.outbox_emptied_at is None:
            self.outbox_emptied_at = self._runtime.clock()
        with suppress(StoreUnavailableError):  # the search must continue if only this call fails
            while await self.calls.attempt("move_outbox", partial(self._store.move_outbox, BATCH)):
                if current_time() >= end:
                    return True
            self.outbox_emptied_at = self._runtime.clock()
        return False

    async def _count_failed(self) -> None:
        """Only the store has these numbers: other nodes set messages aside, too, and operators resolve them."""
        while True:
            await anyio.sleep(COUNT_INTERVAL)
            self.set_aside = await self.calls.retry(partial(self._store.count_set_aside, MAX_COUNTED))
            self.retrying = await self.calls.retry(partial(self._store.count_retrying, MAX_COUNTED))

    async def _advance_age(self, seen: int, seconds: int) -> int:
        if seconds:  # `state rename` cannot see a system without a cluster, so each system checks the name regularly
            await self.calls.retry(self.calls.check_system)
        advance = partial(self._store.advance_age, seen, seconds)
        return await self.calls.retry_in_background(advance, "this node cannot remove old rows from the store")

    async def skip_time(self, seconds: int) -> None:
        """Let the rows of the store grow older at once, and delete those that have expired. Only for tests with one node."""
        for actor in self._actors.values():
            actor.expire_claim()
        await self._advance_age(await self._advance_age(0, 0), seconds)
        await self._remove_old()

    def running_entities(self) -> list[ActorCell[Any]]:
        """The durable entities that have loaded their state."""
        return [actor.cell for (kind, _), actor in self._actors.items() if kind]

    async def _remove_old(self) -> None:
        """Delete the rows that have expired. Millions of them may take a minute, and the searches continue meanwhile."""
        await self.calls.retry(partial(self._store.forget_replies, MAX_REPLY_AGE))
        await self._cleanup.remove_empty_rows()

    # --- The store ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Connect to the store, and run the tasks that call it. The end of the block disconnects.

        Raises:
            WrongStoreError: the store belongs to another system. If it replies late, or is renamed, this ends the block.
        """
        try:
            async with self._nursery.open():
                self._nursery.start_soon(self._call_store, "store")
                await self.calls.wait_for_first_attempt()
                self._nursery.start_soon(self.calls.end_on_wrong_store, "name of the store")
                self._nursery.start_soon(self._watch_asks, "slow store")
                self._nursery.start_soon(self._search, "stored messages")
                self._nursery.start_soon(self._count_failed, "failed messages")
                self._nursery.start_soon(partial(count_age, self._advance_age, self._remove_old), "old rows")
                self._nursery.start_soon(self._release_regularly, "ended claims")
                yield
        finally:
            await self.calls.close()

    async def _call_store(self) -> None:
        """Call the store whenever something waits."""
        await self.calls.retry(checkpoint)  # opens the store
        while True:
            if self._changed:
                await self._store_changes(self._changed.next_batch())
            if self._unchecked:
                await self._check_next_claims()
            if not (self._changed or self._unchecked):
                await self._wakeup.wait()
                self._wakeup = anyio.Event()

    async def _store_changes(self, actors: list[DurableActor]) -> None:
        """Make one call of the store for some actors: a commit, or renewed claims if a previous commit has failed."""
        in_doubt = [actor for actor in actors if actor.changes.is_in_doubt]
        commits = [] if in_doubt else self._next_commits(actors)
        called = in_doubt or actors[: len(commits)]
        try:
            await (self._renew_claims(called) if in_doubt else self._commit(called, commits))
        except StoreUnavailableError as error:
            if len(called) == 1 and called[0].changes.drop_snapshots():  # one of them may be too large
                self._on_snapshot_failed(called[0].cell.path, f"the commit with it has failed: {error}")
            if self._changed.failed(called, error):
                await self._stop_refused(called[0], str(error))

    def _next_commits(self, actors: list[DurableActor]) -> list[StateCommit]:
        """One `StateCommit` for each of the first actors, until their changes reach `BATCH_BYTES`."""
        at, number, size = self._runtime.env.wall_time(), self.calls.new_number(), 0
        commits: list[StateCommit] = []
        for actor in actors:
            commit = actor.changes.next_commit(at, number)
            commits.append(commit)
            size += len(commit.state or b"") + sum(map(len, commit.events))
            size += sum(len(each.message) for each in commit.messages) + sum(len(each.reply) for each in commit.replies)
            if size >= BATCH_BYTES:
                break
        return commits

    async def _commit(self, actors: list[DurableActor], commits: list[StateCommit]) -> None:
        """Try one commit, and pass the results to the actors."""
        started_at = current_time()
        try:
            accepted = await self.calls.attempt_commit(commits)
        except RefusalError:
            for actor in actors:
                actor.changes.refused(was_alone=len(actors) == 1)
            raise
        self._changed.succeeded(actors)
        self.commits.add(current_time() - started_at)
        for actor, is_accepted in zip(actors, accepted, strict=True):
            if actor.changes.is_lost:  # it was abandoned during the call
                continue
            if is_accepted:
                self._after_commit(actor, actor.changes.accepted())
            else:
                self._lose(actor, is_in_doubt=False)

    async def _renew_claims(self, actors: list[DurableActor]) -> None:
        """Find out whether a failed commit has taken effect, by renewing the claims of its actors."""
        rows = await self.calls.attempt_claims([actor.changes.renewed_claim() for actor in actors])
        for actor, stored in zip(actors, rows, strict=True):
            if actor.changes.is_lost:  # as in `_commit`
                continue
            changes = actor.changes.reclaimed(stored)
            if changes:
                self._after_commit(actor, changes)
            elif actor.changes.is_lost:
                self._lose(actor, is_in_doubt=True)

    def check_claims(self) -> None:
        """Stop all actors whose states another owner has loaded. Without this, they notice it only at their next change."""
        self._unchecked = list(self._actors.values())
        self._wakeup.set()

    async def _check_next_claims(self) -> None:
        actors, self._unchecked = self._unchecked[:BATCH], self._unchecked[BATCH:]
        actors = [actor for actor in actors if self._is_idle(actor)]  # the others notice it at their commit
        claims = [replace(actor.changes.claim, previous=actor.changes.claim.number) for actor in actors]
        try:
            rows = await self.calls.attempt_claims(claims) if claims else []
        except RefusalError:
            return  # these actors notice another owner at their next change
        except StoreUnavailableError:
            self._unchecked += actors
            return
        for actor, stored in zip(actors, rows, strict=True):
            if stored is None and self._is_idle(actor):
                self._lose(actor, is_in_doubt=False)

    def _is_idle(self, actor: DurableActor) -> bool:
        return self._actors.get(actor.key) is actor and actor not in self._changed and not actor.has_expired_claim

    async def _stop_refused(self, actor: DurableActor, reason: str) -> None:
        """The store keeps refusing the oldest change of an actor, or its claim. Stop the actor."""
        reason = f"the store refuses its change: {reason}"
        try:
            if not actor.changes.is_in_doubt:
                await actor.set_cause_aside(reason)
        except RefusalError:
            pass  # the row of the message is damaged, too
        except StoreUnavailableError:
            return  # the next refusal leads here again
        if self._runtime.repeat_log.allows(f"refused changes of {family_of(actor.cell.path)}"):
            self._runtime.log.error("%s stops, because %s", actor.cell.path, reason)
        error = OutcomeUnknownError if actor.changes.is_in_doubt else ActorFailedError
        self._drop(actor, error(f"{actor.cell.path}: {reason}"))

    def _after_commit(self, actor: DurableActor, changes: list[Outcome]) -> None:
        del self._changed[actor]
        self.stored += len(changes)
        actor.on_stored(changes)
        if any(change.events or change.erases_until for change in changes):
            self._histories.wake(actor.key)
        self._update_actor(actor)

    def _lose(self, actor: DurableActor, *, is_in_doubt: bool) -> None:
        """Stop an actor that has another owner. ``is_in_doubt`` is whether its last commit may have taken effect."""
        _allow_repetitions(actor, is_in_doubt=is_in_doubt)
        path = actor.cell.path
        reason = (
            "another owner has loaded its state or replied to an ask, this node is down, or the database has lost a change"
        )
        text = "%s stops: %s. If this happens often, another system may use this database, too"
        self._throttled_log.warning(path, text, path, reason)  # thousands may lose changes after a restored backup
        self._drop(actor, OutcomeUnknownError(f"{path}: this change may be lost: {reason}"))

    def abandon(self, hosted: HostedActor) -> None:
        """Give up the unstored changes of an actor that has to stop, because it moves to a node that reaches the store.

        Its told messages go back to its mailbox, and move with it. Its asks are repeated.
        """
        cell, actor = hosted.cell, hosted.cell.extras.durable
        if isinstance(actor, DurableActor) and actor.changes:
            _allow_repetitions(actor, is_in_doubt=True)
            cell.ref.put_next(actor.told_messages())
            hosted.leave_queued_messages()
            self._drop(actor, OutcomeUnknownError(f"{cell.path}: {IN_DOUBT}"))

    def _drop(self, actor: DurableActor, error: AskError) -> None:
        """Stop an actor whose changes cannot be stored."""
        self._changed.pop(actor, None)
        if self._actors.get(actor.key) is actor:
            del self._actors[actor.key]
            self._cleanup.on_actor_ended(actor.key)
        actor.cell.ref.remove_watcher(actor)  # a singleton continues with another `DurableActor`
        actor.lose(error)

    async def _watch_asks(self) -> None:
        """While the store is unavailable, fail the asks whose deadline is near, and remove them from the mailboxes."""
        while True:
            await self.calls.wait_in_use()  # otherwise, a virtual clock would stop 20 times per second
            now = current_time()
            self.calls.log_hang()
            if self.calls.problem:
                error = StoreUnavailableError(self.calls.problem)
                cells = [*self._loading, *(actor.cell for actor in self._actors.values())]
                current = [cell.current.slot for cell in cells if cell.busy_since is not None]  # such as a search for a key
                cells = [cell for cell in cells if cell.mailbox.items]
                asks = [slot for actor in self._changed for change in actor.changes for slot in change.asks]
                asks += filter(None, current)
                asks += [item.slot for cell in cells for item in cell.mailbox.items if type(item) is AskedMessage]
                for slot in asks:
                    if slot.deadline <= now + FAIL_EARLY:
                        slot.fail(error)
                for cell in cells:
                    cell.mailbox.drop_ended_asks()
            await anyio.sleep(max(DEADLINE_INTERVAL, 10 * (current_time() - now)))  # full mailboxes take long

    async def _wait_stored(self) -> None:
        """Wait until everything is stored, before the connections close. If the time is over before, log what is lost."""
        try:
            while self._changed or self.attempts.is_ending():  # noqa: ASYNC110 - only once
                await anyio.sleep(0.01)
            if not self.calls.problem:
                await self._release_claims()
        finally:
            if self._changed:
                text = "%d unconfirmed changes of durable actors may be lost: %s"
                self._runtime.log.error(text, self.unstored, self.calls.problem or "there was no more time")


def _allow_repetitions(actor: DurableActor, *, is_in_doubt: bool) -> None:
    """Let the asks of this node be repeated at the next owner of an actor; see `ReplySlot.allow_repetition`.

    If the commit of an ask is in doubt, the next owner recognizes the ask only by an idempotency key. Nested calls have one.
    """
    cell, changed = actor.cell, [slot for change in actor.changes for slot in change.asks]
    in_doubt = {id(slot) for slot in actor.changes.sent_asks() if is_in_doubt and slot.key is None}
    queued = [item.slot for item in cell.mailbox.items if type(item) is AskedMessage]
    for slot in (*changed, cell.current.slot, *queued):
        if slot is not None and id(slot) not in in_doubt:
            slot.allow_repetition()
