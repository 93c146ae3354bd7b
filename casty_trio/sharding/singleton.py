"""Singletons on one cluster node: what `spawn` creates for `Behaviors.singleton`.

Every node that spawns a singleton has a parent actor under the name of the singleton. The ref of the parent passes
messages to the `SingletonManager`. The manager sends them to the actor, on any node, or holds them while the actor moves.

The parent has these children:

- `SingletonInstance` is the actor. Only the host has it.
- The actor of a `RemainingMessagesRef`, on every node, receives the messages that the actor has left on another node
  when it moved. They go ahead of the messages that are held on this node.

`SingletonState` decides which node runs the actor. The manager passes in events, and then does what its phase requires.
`LeaseHolder` holds the lease that a singleton may need.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from functools import partial
from typing import Any, ClassVar, Final, TypeVar, cast

import anyio
from anyio.lowlevel import checkpoint

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.cell import ActorCell
from casty_trio.actors.context import Context, new_cell
from casty_trio.actors.expected_instance import ExpectedInstance
from casty_trio.actors.hosted_actor import HostedActor
from casty_trio.actors.local_refs import LocalRef
from casty_trio.actors.policy import ActorPolicy
from casty_trio.actors.refs import AdaptedMessage, LastingRef, ReplySlot, WatchableRef, bound_to
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.actors.signals import RestartOrder
from casty_trio.cluster.downing import removal_margin
from casty_trio.cluster.service import ClusterService
from casty_trio.errors import (
    ActorStoppedError,
    AskError,
    DecodeError,
    LinkClosedError,
    LinkFullError,
    MailboxFullError,
    UsageError,
    WaitedFor,
)
from casty_trio.event_loop import current_time, open_nursery
from casty_trio.failure_guards import catch_failures
from casty_trio.model.behavior import Behaviors, Singleton, check_initial_behavior, collect_wrappers
from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.deadlines import ScheduledCall
from casty_trio.model.failures import describe_error
from casty_trio.model.lease import Lease, LeaseAcquired, LeaseFailed, LeaseLost, check_ttl
from casty_trio.model.member import Member
from casty_trio.model.ref import ActorRef
from casty_trio.model.statistics import ActorKind
from casty_trio.remote.connection import PeerConnection
from casty_trio.remote.node import Node
from casty_trio.remote.peers import Peer
from casty_trio.serialization import refs
from casty_trio.serialization.encoded_message import EncodedMessage
from casty_trio.sharding.held_messages import ShardMessageBuffer, content_of, fail_if_not_joined, mailbox_item
from casty_trio.sharding.singleton_placement import (
    SendToMember,
    SingletonMessage,
    SingletonPhase,
    SingletonState,
    answer_without_singleton,
    unpack,
)
from casty_trio.transport import messages as wire
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.message_buffer import BufferedMessage
from casty_trio.validation import check_flag, check_instance

LEASE_MARGIN: Final = 2.0
"""Seconds in which an actor stops after its lease is lost."""

REMAINING: Final = "left"
"""Name of the child that receives remaining messages. Other nodes use it, too."""

FORWARD_TIMEOUT: Final = 10.0
"""Seconds for which a leaving node waits for another host to take the messages that it holds."""

RELOAD_DELAY: Final = 1.0
"""Seconds after which a durable actor that has lost its changes loads its state again. Two clusters that use the same state
take turns, but not in a tight loop."""

NO_HOST: Final[tuple[WaitedFor, str]] = "host", "the message waited for a node that runs the singleton"

WARN_AFTER: Final = 5.0
"""Seconds for which messages are held before a warning."""

M = TypeVar("M", contravariant=True)


# --- Refs and actors --------------------------------------------------------------------------------------------------


class SingletonRef(LocalRef[M], LastingRef[M]):
    """The ref that `spawn` returns for a singleton. It reaches the actor on any node, also after it has moved."""

    __slots__ = ("manager",)
    forwards_messages: ClassVar[bool] = True
    manager: SingletonManager

    @property
    def max_bytes(self) -> float:
        return self.manager.max_bytes

    def instance(self) -> WatchableRef[Any]:
        return self.manager.instance()

    def subscriber(self) -> ActorRef[Any]:
        """The actor, if it runs on this node. Otherwise this ref, so that the subscription ends with the ref."""
        instance = self.instance()
        return bound_to(instance) if isinstance(instance, LocalRef) else self

    def registered(self) -> ActorRef[Any]:
        if not self.manager.runs_current_task:
            raise UsageError(f"{self.path} is a singleton, which may move: subscribe or register ctx.self in its setup")
        return self.instance()

    def _tell_now(self, message: M) -> None:
        self.deliver(message, None)

    def deliver(self, message: M, slot: ReplySlot | None) -> None:
        self.manager.deliver(message, slot)

    async def send(self, message: M) -> None:
        await checkpoint()
        await self.manager.send(self._traced(message))


class SingletonParentPolicy(ActorPolicy):
    """The policy of the parent of a singleton's actor, on every node that has spawned it. The parent handles no messages."""

    __slots__ = ("manager",)
    type_kind: ClassVar[ActorKind] = "singleton"
    manager: SingletonManager

    async def before_close(self, failure: Exception | None) -> None:
        self.manager.retire()
        with self.manager.cell.supervision.open_scope():  # a second stop may move its deadline
            await self.manager.wait_released()

    def on_ended(self) -> None:
        self.manager.on_parent_ended()


class RemainingMessagesRef(SingletonRef[M]):
    """Receives the messages that the actor has left on another node."""

    __slots__ = ()

    def deliver(self, message: M, slot: ReplySlot | None) -> None:
        self.manager.keep(message, slot)


class SingletonContext(Context[Any]):
    """The context of the singleton's handler. `self` is the ref that stays valid when the actor moves."""

    __slots__ = ("_lasting_ref",)

    def __init__(self, lasting_ref: ActorRef[Any], cell: ActorCell[Any]) -> None:
        super().__init__(cell)
        self._lasting_ref = lasting_ref

    @property
    def self(self) -> ActorRef[Any]:
        return self._lasting_ref


class SingletonInstanceRef(LocalRef[M]):
    """The ref to one actor of a singleton."""

    __slots__ = ()

    def drop(self, item: object, reason: str, error: type[AskError]) -> None:
        instance = cast("SingletonInstance", self.cell.policy)
        if self.cell.ended and instance.keeps_messages:  # the sender has found this actor before it ended
            instance.manager.keep(*content_of(item))
        else:
            super().drop(item, reason, error)


class SingletonInstance(HostedActor):
    """The actor of a singleton.

    Attributes:
        keeps_messages: whether unhandled messages go to the next actor, instead of becoming dead letters.
    """

    __slots__ = ("keeps_messages", "manager", "ref")

    def __init__(self, manager: SingletonManager, behavior: Behavior[Any], mailbox: Mailbox | None) -> None:
        parent = manager.cell
        self.manager: SingletonManager = manager
        self.keeps_messages: bool = False
        cell = new_cell(
            parent.runtime,
            parent.ensure_children(),
            "instance",
            behavior,
            mailbox,
            policy=self,
            new_ref=SingletonInstanceRef,
            new_context=partial(SingletonContext, parent.ref),
        )
        self.ref: LocalRef[Any] = cell.ref
        super().__init__(cell, manager)

    def load(self, load_state: Callable[[], Awaitable[Behavior[Any]]]) -> Awaitable[Behavior[Any]]:
        self.manager.require_store()
        return load_state()

    def recovers_lost_changes(self, error: AskError) -> bool:
        """Restart with the stored state. Unlike an entity, a singleton does not start again with the next message."""
        self.cell.signal(RestartOrder(error, RELOAD_DELAY))
        return True

    def takes_over(self, item: object, failure: Exception | None) -> bool:
        if not self.keeps_messages:
            return False
        self.cell.mailbox.release(item)
        self.cell.mailbox.sent -= 1  # the next actor counts the message
        self.manager.keep(*content_of(item))
        return True

    def on_ended(self) -> None:
        super().on_ended()
        self.manager.on_actor_ended()


async def stop_in_steps(instance: SingletonInstance, patience: float) -> None:
    """Limit the time of a planned stop until the actor gets its stop message. `HostedActor` limits the time after that.

    1. The actor has some time to handle its queued messages.
    2. After that, it leaves them, and stops after the current message, or after the stop message.
    3. A handler that does not return within the grace period is cancelled.

    Parameters:
        instance: the actor.
        patience: the seconds for the queued messages.
    """
    with anyio.move_on_after(patience):
        await instance.ref.wait_stopped()
    instance.hurry_stop()
    with anyio.move_on_after(instance.cell.runtime.settings.grace):
        await instance.ref.wait_stopped()
    if not instance.cell.has_to_stop:
        instance.cell.stop(0.0)  # the current message has had the grace period already


# --- The lease --------------------------------------------------------------------------------------------------------


class LeaseHolder:
    """Acquires a lease, and renews it until `release`. It runs in one task.

    The lease counts as lost when the store refuses it, or when no renewal was confirmed for
    `SingletonSettings.lease_lost_after` seconds. This time begins when the last successful renewal was requested, and ends
    even if the program's functions do not return. No call takes longer than `SingletonSettings.lease_timeout`. A lost lease
    is still renewed, if possible, because the actor needs some time to stop.

    Parameters:
        node: has the settings, the deadlines and the log.
        nursery: runs the task.
        name: the name of the singleton.
        lease: the lease of the program.
        on_changed: called when the lease is acquired or lost, and when this object is `closed`.

    Attributes:
        closed: whether the lease was released, or its release took too long.
    """

    def __init__(self, node: Node, nursery: ServiceNursery, name: str, lease: Lease, on_changed: Callable[[], None]) -> None:
        self._node = node
        self._runtime = runtime = node.runtime
        self._name = name
        self._lease = lease
        self._on_changed = on_changed
        self._settings = runtime.all_settings.singletons
        # Each object has its own holder name: a call that was abandoned may take effect much later, and must not release the
        # lease of the next object.
        self._holder = f"{runtime.node_id}-{runtime.uid}-{runtime.next_incarnation()}"
        self._now = runtime.env.now  # it also counts while the machine is suspended, unlike the time of the scheduler
        self._held_until = -math.inf
        self._is_lost = False
        self._deadline = ScheduledCall(math.inf, self._close)  # of the lease, or of its release
        self.closed: bool = False
        self._released = anyio.Event()  # set by `release`
        nursery.start_soon(self._run, f"lease of {name}")

    @property
    def is_held(self) -> bool:
        """Whether this node certainly has the lease."""
        return self._now() < self._held_until

    def release(self) -> None:
        """The actor has ended: release the lease. This takes a limited time.

        The release waits for a renewal that is under way. If it were cancelled, the store could complete it later.
        """
        if not self._released.is_set():
            self._held_until = -math.inf
            self._set_deadline(current_time() + self._settings.lease_timeout, self._close)
            self._released.set()

    async def _run(self) -> None:
        try:
            while not self._released.is_set():
                await self._acquire()
                with anyio.move_on_after(self._settings.lease_interval):
                    await self._released.wait()
            await self._call("released", partial(self._lease.release, self._holder))
        finally:
            self._close()

    async def _acquire(self) -> None:
        """Acquire or renew the lease."""
        requested_at = self._now()
        granted = await self._call("acquired", partial(self._lease.acquire, self._holder))
        until, is_first = requested_at + self._settings.lease_lost_after, self._held_until == -math.inf
        left = until - self._now()
        if self._released.is_set() or self._is_lost or granted is None:
            return
        if not granted and is_first:
            self._report("acquired", "somebody else has it")
        elif not granted:
            self._lose("somebody else has it")
        elif not is_first and not self.is_held:  # after a suspend: somebody else may have had it meanwhile
            self._lose("it has expired")
        elif left > 0:
            self._held_until = until
            reason = f"it was not confirmed for {self._settings.lease_lost_after:g} s"
            self._set_deadline(current_time() + left, partial(self._lose, reason))
            if is_first:
                self._runtime.publish(LeaseAcquired, self._name, self._holder)
                self._on_changed()

    async def _call(self, done: str, function: Callable[[], Awaitable[object]]) -> bool | None:
        """Call a function of the program. Returns None if it fails or takes too long.

        ``done`` is the participle for the log: "acquired" for `Lease.acquire`, "released" for `Lease.release`.
        """
        with catch_failures(lambda error: self._report(done, f"it could not be {done}: {describe_error(error)}")):
            with anyio.move_on_after(self._settings.lease_timeout):
                result = await function()
                if done == "acquired":
                    check_flag("the result of acquire()", result)
                return bool(result)
            self._report(done, f"it was not {done} within {self._settings.lease_timeout:g} s")
        return None

    def _report(self, done: str, reason: str) -> None:
        self._node.throttled_log.warning(
            ("lease", self._name, done), "the lease of the singleton %r: %s", self._name, reason
        )
        self._runtime.publish(LeaseFailed, self._name, self._holder, reason)

    def _lose(self, reason: str) -> None:
        self._node.cluster_log.warning("the lease of the singleton %r is lost: %s", self._name, reason)
        self._runtime.publish(LeaseLost, self._name, self._holder, reason)
        self._held_until, self._is_lost = -math.inf, True
        self._deadline.close()
        self._on_changed()

    def _close(self) -> None:
        if not self.closed:
            self.closed = True
            self._deadline.close()
            self._on_changed()

    def _set_deadline(self, deadline: float, call: Callable[[], None]) -> None:
        self._deadline.close()
        self._deadline = ScheduledCall(deadline, call)
        self._runtime.watch_deadline(self._deadline)


# --- One singleton on this node ---------------------------------------------------------------------------------------


class SingletonManager:
    """One singleton on one node that has spawned it. It also tells the actor whether it may run (`MembershipStatusView`).

    Parameters:
        service: sends messages to other nodes.
        cell: the parent of the actor.
        behavior: the spawned behaviour.
        mailbox: the mailbox of the actor.

    Attributes:
        cell: see above.
        name: the name of the singleton.
        max_bytes: that of ``mailbox``.
        cluster: the membership of this node.
    """

    def __init__(
        self, service: SingletonService, cell: ActorCell[Any], behavior: Singleton[Any], mailbox: Mailbox | None
    ) -> None:
        self.cell: ActorCell[Any] = cell
        self.name: str = cell.name
        self._path = cell.path
        self._behavior = behavior
        self._mailbox = mailbox
        self.max_bytes: float = math.inf if mailbox is None else mailbox.max_bytes or math.inf
        self._service = service
        self.cluster: ClusterService = service.cluster
        self._runtime = service.cluster.runtime
        self._node = service.cluster.node
        self._state = self._new_state()
        self._alarm = ScheduledCall(math.inf, self._on_alarm)
        self._changed = anyio.Event()
        self._needs_store = False

        self._instance: SingletonInstance | None = None
        self._lease: LeaseHolder | None = None
        self._expected: ExpectedInstance | None = None  # a watch that waits for the actor

        self._host = 0  # the uid of the node that gets the messages; 0 while they are held
        self._refusal: str | None = None  # the reason for which all messages are dead letters, if they are
        self._remaining = self._new_buffer(0)  # the messages that an actor has left, without a limit
        self._held = self._new_buffer(self._runtime.all_settings.singletons.buffer)  # those that were sent since
        self._waits_for_room = False  # whether a connection has no room for the next message of a buffer

        children = cell.ensure_children()
        children.context = copy_context()  # of the code that spawns the singleton, whenever the actor starts
        remaining = new_cell(self._runtime, children, REMAINING, Behaviors.ignore(), new_ref=RemainingMessagesRef)
        cell.ref.manager = remaining.ref.manager = cast("SingletonParentPolicy", cell.policy).manager = self
        children.add(remaining)

    def _new_state(self) -> SingletonState:
        number = self._runtime.next_incarnation() << 20
        retry = self._runtime.all_settings.singletons.retry
        return SingletonState(self.name, self._runtime.uid, self._behavior.role, retry, number)

    def _new_buffer(self, capacity: int) -> ShardMessageBuffer:
        """A buffer for messages, which has only one shard here."""
        return ShardMessageBuffer(
            capacity, current_time, lambda each, reason: self._refuse(*each[1:], reason), {}, lambda shard: NO_HOST
        )

    @property
    def runs_current_task(self) -> bool:
        """Whether the caller is the actor, or a task or actor in it."""
        return (task := running_task()) is not None and self.cell.ensure_children().does_open_work(task)

    @property
    def is_empty(self) -> bool:
        """Whether the actor does not run on this node."""
        return self._instance is None or self._instance.cell.ended

    # --- Events -------------------------------------------------------------------------------------------------------

    def on_parent_ended(self) -> None:
        """The singleton was stopped on this node."""
        self._refuse_all(f"{self.name} was stopped on {self._runtime.node_id}")
        # Forget the claims that wait for an answer, and never answer them later: the singleton may be spawned here again.
        self._state = self._new_state()
        self.retire()
        self._end_if_unused()

    def _end_if_unused(self) -> None:
        """If the singleton was stopped here and has no lease any more, forget this object. The service then answers."""
        if self.cell.ended and self._lease is None:
            self._alarm.close()
            self._service.forget(self)

    def retire(self) -> None:
        """This node must not run the actor any more."""
        self._perform(self._state.retire(current_time()))

    @property
    def _is_released(self) -> bool:
        return self._state.phase in (SingletonPhase.IDLE, SingletonPhase.CLAIMING)

    async def wait_released(self) -> None:
        """Wait until this node does not host the singleton, and its successor has the remaining messages."""
        while not self._is_released:
            await self._changed.wait()

    async def hand_over(self) -> None:
        """The node leaves: stop the actor, release the lease, and wait until the next host has its messages."""
        self.retire()
        while not self.is_empty:
            await self._changed.wait()
        with anyio.move_on_after(FORWARD_TIMEOUT):
            while not self._is_released or self._lease is not None or (self._state.has_others and self._is_holding()):
                await self._changed.wait()

    def set_members(self, members: Iterable[Member], unreachable: Iterable[int], margin: float) -> None:
        """The members of the cluster have changed. If this node is a new member, it starts with a new state."""
        if self._runtime.uid != self._state.me:
            self._state = self._new_state()
        self._review_store()
        self._perform(self._state.set_members(current_time(), members, unreachable, margin))

    def require_store(self) -> None:
        """The actor uses the store, so it moves if this node loses the store."""
        self._needs_store = True
        self._review_store()

    @property
    def _lacks_store(self) -> bool:
        return self._needs_store and self.cluster.store.has_lost_store(self._behavior.role or "")

    def _review_store(self) -> None:
        self._perform(self._state.set_lacks_store(current_time(), lacks_store=self._lacks_store))

    def receive(self, sender: int, message: SingletonMessage) -> None:
        """Handle a message of another node."""
        self._perform(self._state.receive(current_time(), sender, message))

    def node_removed(self, reason: str | None = None) -> None:
        """This node is no member any more. With a reason, it will not be one again, and all messages are refused."""
        if reason is not None:
            self._refuse_all(reason)
        self._perform(self._state.set_members(current_time(), ()))

    def _on_alarm(self) -> None:
        if self._runtime.running:
            self._perform(self._state.tick(current_time()))
            self._warn_if_waiting()
            self._discard_ended_asks()  # after the warning, which is due when asks with the default timeout end

    # --- Messages -----------------------------------------------------------------------------------------------------

    @property
    def _is_routed(self) -> bool:
        """Whether messages go to the host at once: it is known, and no earlier ones wait here."""
        return self._host != 0 and not self._remaining.count and not self._held.count

    @property
    def _direct_target(self) -> LocalRef[Any] | None:
        """The actor, if it runs on this node and gets all messages at once."""
        is_here = self._is_routed and self._host == self._runtime.uid
        return self._instance.ref if self._instance is not None and is_here else None

    def deliver(self, message: Any, slot: ReplySlot | None) -> None:
        """Send a message of this node to the actor, or hold it.

        Raises:
            EncodeError: the actor is on another node, and the message cannot be encoded.
        """
        instance = self._instance
        if slot is not None and instance is not None:  # even if the actor moves: the next one waits for its end
            instance.ref.refuse_circular_ask()
        self._runtime.check_thread()
        message = self._node.check.copy(message)
        target = self._direct_target
        if target is None and slot is None and instance is not None and instance.work.includes_caller:
            target = instance.ref  # the actor waits for the result of this task before it moves
        if target is not None:
            target.deliver(message, slot)
        elif not self._is_routed:
            self._hold(message, slot)
        elif unsent := self._write(self._host, self._path, message, slot):
            self._hold(message, slot)
            self._continue_later(self._host, unsent)

    async def send(self, message: Any) -> None:
        """Like `deliver`, but wait for room in the buffer of this node, or in the mailbox of an actor on this node."""
        self._runtime.check_thread()
        if not self._takes_messages:
            await self._held.wait_for_room(lambda: self._takes_messages)
        target = self._direct_target
        if target is not None:
            await target.send(self._node.check.copy(message))
        else:
            self.deliver(message, None)

    def keep(self, message: Any, slot: ReplySlot | None) -> None:
        """Take a message that an actor has left, here or on another node. It goes ahead of those that were sent since."""
        if self._refusal is not None:
            self._refuse(message, slot, self._refusal)
        elif type(message) is AdaptedMessage:  # only the actor that has created the adapter can use it
            self._refuse(message.message, slot, "it came through an adapter, and has moved")
        else:
            self._remaining.put(0, ("", message, slot))
            self._send_held()

    def find_host(self) -> None:
        """Send messages to the host, or hold them if its process has ended: another host follows."""
        host = self._state.host
        peer = self.cluster.connections.peer_of(host)
        is_gone = host not in self.cluster.by_uid or (peer is not None and peer.is_gone(host))
        self._host = 0 if is_gone or self._refusal is not None else host

    def take_back(self, uid: int, encoded: EncodedMessage, slot: ReplySlot | None) -> None:
        """Hold a message that was not sent to a removed node, ahead of later ones."""
        if self._host == uid:
            self._host = 0
        try:
            self.keep(encoded.decode(), slot)
        except DecodeError as error:
            self._refuse(encoded, slot, str(error))

    def _refuse(self, message: Any, slot: ReplySlot | None, reason: str, error: type[AskError] = ActorStoppedError) -> None:
        if slot is not None:
            slot.fail(error(reason))
        self._runtime.dead_letter(message, self.cell.ref, reason)

    def _refuse_all(self, reason: str) -> None:
        """Refuse the held messages, and all later ones."""
        self._refusal, self._host = reason, 0
        for _, message, slot in (*self._remaining.take(0), *self._held.take(0)):
            self._refuse(message, slot, reason)

    # --- Held messages ------------------------------------------------------------------------------------------------

    @property
    def _takes_messages(self) -> bool:
        """Whether messages need no room in the buffer of this node.

        While the actor moves away from here, the buffer takes all messages, like the mailbox before: other nodes have sent
        some of them earlier, and the actor itself may send others, and must not wait for its own end.
        """
        return self._state.phase is SingletonPhase.STOPPING or self._is_routed or self._refusal is not None

    def _hold(self, message: Any, slot: ReplySlot | None) -> None:
        """Hold a message until the host can get it, if there is room."""
        if fail_if_not_joined(self.cluster, ("", message, slot)):
            return
        if self._refusal is not None:
            self._refuse(message, slot, self._refusal)
        elif self._takes_messages or self._held.has_room:
            self._held.put(0, ("", message, slot))
        else:
            reason = f"{self._held.count} messages wait for {self.name}: there is no room"
            self._refuse(message, slot, reason, MailboxFullError)

    def fail_asks_if_not_joined(self) -> None:
        """Call `fail_if_not_joined` for the held messages."""
        for message in (*self._remaining.messages(), *self._held.messages()):
            fail_if_not_joined(self.cluster, message)

    def _discard_ended_asks(self) -> None:
        self._remaining.discard_ended_asks()
        self._held.discard_ended_asks()

    def _is_holding(self) -> bool:
        """Whether any messages wait here. Asks that have ended are discarded."""
        self._discard_ended_asks()
        return self._remaining.count + self._held.count > 0

    def _send_held(self) -> None:
        """Send the held messages to the host, in order. If there is no room on the connection, the rest waits."""
        if self._host and self._send_all(self._host, self._path, self._remaining):
            self._send_all(self._host, self._path, self._held)

    def _send_all(self, uid: int, path: str, buffer: ShardMessageBuffer) -> bool:
        """Send the messages of a buffer to an actor. Returns False if some have to wait for room on a connection."""
        if not self._waits_for_room:
            unsent = buffer.send_all(0, lambda message: self._write(uid, path, message[1], message[2]))
            if unsent:
                self._continue_later(uid, unsent)
        return not self._waits_for_room

    def _write(self, uid: int, path: str, message: Any, slot: ReplySlot | None) -> bytes:
        """Send a message to the actor on this node, or to one on another node.

        If the connection has no room, return the encoded message.

        Raises:
            EncodeError: the message cannot be encoded.
        """
        if uid == self._runtime.uid and self._instance is not None:
            self._instance.ref.accept(mailbox_item(message, slot))
            return b""
        peer = self.cluster.connections.peer_of(uid)
        if peer is None:
            self._refuse(message, slot, "its node is no member any more")
            return b""
        number, budget, name, body = peer.encode_with_ask(message, slot)
        frame = wire.pack_actor(number, budget, (path, 0), name, body, uid)
        if slot is not None and slot.watched:
            frame = wire.with_fields(FrameKind.ACTOR, frame, watch=True)
        try:
            peer.write(FrameKind.ACTOR, frame, uid, number)
        except LinkFullError:
            return frame
        except LinkClosedError as error:
            self._refuse(message, slot, str(error))
        return b""

    def _continue_later(self, uid: int, unsent: bytes) -> None:
        self._waits_for_room = True
        self._service.nursery.start_soon(partial(self._wait_for_room, uid, unsent), "held messages")

    async def _wait_for_room(self, uid: int, unsent: bytes) -> None:
        """Continue when the connection has room for the next message."""
        peer = self.cluster.connections.peer_of(uid)
        if peer is not None:
            await peer.wait_for_room(FrameKind.ACTOR, unsent, uid)
        self._waits_for_room = False
        self.update()

    # --- Warnings -----------------------------------------------------------------------------------------------------

    def _warn_if_waiting(self) -> None:
        waits_since = min(self._remaining.waits_since, self._held.waits_since)
        if self._host or self._lease is not None or current_time() < waits_since + WARN_AFTER:
            return
        why = "no node runs it. Is it spawned on every node, or on each with its role, and is its lease free?"
        if self._state.awaited:
            names = ", ".join(self._state.members[uid].node_id for uid in self._state.awaited)
            why = f"it can start here after answers of {names}, or their removal from the cluster"
        self._node.throttled_log.warning(("waiting", self.name), "messages for the singleton %r wait: %s", self.name, why)

    # --- Phases -------------------------------------------------------------------------------------------------------

    def _perform(self, messages: Iterable[SendToMember]) -> None:
        """Send the messages of the state machine after an event, and do what its phase requires."""
        for each in messages:
            self._service.send(each.uid, each.message)
        self.update()

    def update(self) -> None:
        """Do what the phase requires, as far as possible now. Called after each event, also of the actor and its lease."""
        self.find_host()
        if self._state.phase is SingletonPhase.STARTING:
            self._start()
        elif self._instance is not None and not self._instance.cell.ended:
            if self._state.phase is SingletonPhase.STOPPING:
                self._stop(self._instance)
        elif self._lease is not None:
            self._lease.release()  # `_on_lease_changed` follows
        elif self._state.may_release:
            self._release()
        self._send_held()
        self._alarm.close()
        self._alarm = ScheduledCall(self._state.next_wakeup, self._on_alarm)
        self._runtime.watch_deadline(self._alarm)
        self._notify()

    def _notify(self) -> None:
        """Bind a watch that waits for the actor, if it runs now, and wake all tasks that wait for a change."""
        if self._expected is not None:
            instance = self._running_instance()
            if instance is not None:
                expected, self._expected = self._expected, None
                expected.found([instance])
        self._changed.set()
        self._changed = anyio.Event()

    # --- The actor ----------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        """Start the actor if the last one has ended and the lease is held."""
        if not self.is_empty or self.cell.stopping:
            return
        if self._behavior.lease is not None:
            if self._lease is None and self._runtime.running:
                self._lease = LeaseHolder(
                    self._node, self._service.nursery, self.name, self._behavior.lease, self._on_lease_changed
                )
            if self._lease is None or not self._lease.is_held:
                return
        self._instance = instance = SingletonInstance(self, self._behavior.behavior, self._mailbox)
        instance.cell.parent.add(instance.cell)
        self._node.cluster_log.info("the singleton %r starts on this node", self.name)
        self._perform(self._state.started(current_time()))

    def _stop(self, instance: SingletonInstance) -> None:
        """Let the actor finish its work, and keep the messages that it leaves. If this node was removed, stop it at once."""
        if self._state.me not in self._state.members:
            instance.keeps_messages = False
            instance.stop_before_successor()
        elif self._lacks_store:
            if not instance.cell.stopping:
                self._node.cluster_log.warning("the singleton %r moves to a node that reaches the store", self.name)
            instance.keeps_messages = True
            instance.stop_without_store(self._runtime.abandon_changes)
        elif not instance.keeps_messages:
            instance.keeps_messages = True
            timeout = self._runtime.all_settings.singletons.stop_timeout
            instance.stop_after_queue(self._behavior.stop_message, timeout)
            patience = 0.0 if self.cell.stopping else timeout  # like any stopped actor, it leaves its queued messages
            self._service.nursery.start_soon(partial(stop_in_steps, instance, patience), f"stops {self.name}")

    def _release(self) -> None:
        """The actor has stopped: send the messages that wait here to the successor, and then release the singleton."""
        for message in self._held.take(0):  # all earlier messages of other nodes have arrived
            self._remaining.put(0, message)
        successor = self._state.successor
        if not successor or self._send_all(successor, f"{self._path}/{REMAINING}", self._remaining):
            self._perform(self._state.stopped(current_time()))

    def instance(self) -> WatchableRef[Any]:
        """The running actor, or the singleton's ref on the node that runs it. While messages are held, a watch waits."""
        if self._expected is None:
            instance = self._running_instance()
            if instance is not None:
                return instance
            self._expected = ExpectedInstance(self._runtime, self._path)
        return self._expected

    def _running_instance(self) -> WatchableRef[Any] | None:
        instance = self._instance
        if instance is not None and (not instance.cell.ended or self._host == self._runtime.uid):
            return instance.ref
        if self._refusal is not None:
            return ExpectedInstance(self._runtime, self._path, [])
        return self.cluster.connections.ref_at(self._host, self._path) if self._is_routed else None

    # --- Suspension and lease -----------------------------------------------------------------------------------------

    def is_unconfirmed(self) -> bool:
        """Whether the actor must pause: this node may have been removed from the cluster, or may have lost the lease."""
        return self.cluster.is_unconfirmed() or (self._lease is not None and not self._lease.is_held)

    async def wait_confirmed(self) -> None:
        """Wait until the actor may continue, or has to stop."""
        await self.cluster.wait_confirmed()
        while self.is_unconfirmed() and self._instance is not None and not self._instance.cell.stopping:
            if not self.cluster.is_unconfirmed():  # else a second check has started: `_changed` does not announce its end
                await self._changed.wait()
            await self.cluster.wait_confirmed()

    async def release_lease(self) -> None:
        """The system ends, and its actors have ended: release the lease if there is one."""
        while self._lease is not None:
            self._lease.release()
            await self._changed.wait()

    def on_actor_ended(self) -> None:
        """Release a lost lease, even if the actor is to start again here. Then continue."""
        if self._lease is not None and not self._lease.is_held:
            self._lease.release()
        self.update()
        has_failed = self._instance is not None and self._instance.cell.last_failure is not None
        if has_failed and self._state.phase is SingletonPhase.HOSTING and self._runtime.running:
            self._node.cluster_log.warning(
                "the singleton %r has failed, and no node runs it until it moves; to restart it after a failure, spawn "
                "Behaviors.singleton(Behaviors.supervise(behavior, strategy))",
                self.name,
            )

    def _on_lease_changed(self) -> None:
        """The lease was acquired, lost or released."""
        assert self._lease is not None  # it calls this method
        if self._lease.closed:
            self._lease = None
        elif not self._lease.is_held:
            self._stop_without_lease()
        self.update()
        self._end_if_unused()

    def _stop_without_lease(self) -> None:
        """Stop the actor at once. The singleton moves, to this node again if there is no other."""
        assert self._instance is not None  # the lease was lost while it ran
        if not self._instance.cell.has_to_stop:  # else it ends by itself, or the singleton moves already
            self._instance.keeps_messages = True
            self._perform(self._state.give_up(current_time()))
        self._instance.stop_before_successor()


# --- All singletons of this node --------------------------------------------------------------------------------------


class SingletonService:
    """The singletons that one node has spawned, whether it hosts them or only sends messages to them.

    Attributes:
        cluster: the membership of the node.
        nursery: runs the tasks of all singletons, such as the renewal of their leases.
    """

    def __init__(self, cluster: ClusterService) -> None:
        self.nursery: ServiceNursery = ServiceNursery(cluster.runtime.name)
        self.cluster: ClusterService = cluster
        self._managers: dict[str, SingletonManager] = {}
        cluster.hosts.append(self)
        cluster.node.handlers[FrameKind.SINGLETON] = self._on_frame

    def open(self) -> AbstractAsyncContextManager[None]:
        """Run the tasks of the singletons."""
        return self.nursery.open()

    def spawn(
        self, singleton: Singleton[Any], name: str | None, mailbox: Mailbox | None, *, needs_store: bool = False
    ) -> ActorRef[Any]:
        if name is None:
            raise UsageError("a singleton needs a name: the other nodes spawn it under the same")
        # Check now what the actor needs: it may start much later, when an error would end the node.
        check_initial_behavior(collect_wrappers(singleton.behavior)[0])
        check_instance("mailbox", mailbox, Mailbox)
        if singleton.lease is not None:
            least = self.cluster.runtime.all_settings.singletons.lease_lost_after + LEASE_MARGIN
            reason = f"its former holder may run the actor for lease_lost_after + {LEASE_MARGIN:g} s"
            check_ttl(repr(name), singleton.lease, least, reason)
        self.cluster.node.codec.register_handled(singleton.message_types, f"the behaviour of {name!r}")
        cell = self.cluster.runtime.spawn_cell(
            Behaviors.ignore(), name, policy=SingletonParentPolicy(), new_ref=SingletonRef
        )
        manager = self._managers[name] = SingletonManager(self, cell, singleton, mailbox)
        if needs_store:
            manager.require_store()
        if not self.cluster.gossip.ended:  # else the members are those of a cluster that this node has left
            self._update_members(manager)
        return cell.ref

    def resolve_singleton(self, path: str) -> ActorRef[Any] | None:
        ref = self.cluster.runtime.lookup(path)
        return cast("ActorRef[Any]", ref) if type(ref) is SingletonRef else None

    def write_ref(self, ref: ActorRef[Any]) -> tuple[int, bytes] | None:
        return refs.pack_singleton(ref.address) if type(ref) is SingletonRef else None

    def forget(self, manager: SingletonManager) -> None:
        if self._managers.get(manager.name) is manager:  # else the singleton was spawned again
            del self._managers[manager.name]

    # --- Members ------------------------------------------------------------------------------------------------------

    def cluster_changed(self) -> None:
        for manager in list(self._managers.values()):
            self._update_members(manager)
            if self.cluster.join_problem:
                manager.fail_asks_if_not_joined()

    def _update_members(self, manager: SingletonManager) -> None:
        state, settings = self.cluster.state, self.cluster.runtime.all_settings.cluster
        unreachable = [member.uid for member in state.unreachable]
        manager.set_members(state.members, unreachable, removal_margin(settings, len(state.members)))

    def node_downed(self) -> None:
        for manager in self._managers.values():
            manager.node_removed()

    def node_left(self) -> None:
        for manager in self._managers.values():
            manager.node_removed(f"{self.cluster.runtime.node_id} has left the cluster")

    @property
    def hosts_nothing(self) -> bool:
        return all(manager.is_empty for manager in self._managers.values())

    async def hand_over(self) -> None:
        async with open_nursery() as nursery:
            for manager in self._managers.values():
                nursery.start_soon(manager.hand_over)

    async def release_leases(self) -> None:
        """Release the leases of this node, also if its block is cancelled. Other nodes wait for them."""
        timeout = self.cluster.runtime.all_settings.singletons.lease_timeout
        with anyio.CancelScope(shield=True, deadline=current_time() + timeout):
            async with open_nursery() as nursery:
                for manager in self._managers.values():
                    nursery.start_soon(manager.release_lease)

    # --- Other nodes --------------------------------------------------------------------------------------------------

    def send(self, uid: int, message: SingletonMessage) -> None:
        """Send a message to another node, behind all earlier ones. Without a connection it is lost, and repeated later."""
        self.cluster.connections.write(
            uid, FrameKind.SINGLETON, wire.pack(message), "a message about a singleton", reserved=True
        )

    def take_back(self, peer: Peer, lost: list[BufferedMessage]) -> list[BufferedMessage]:
        """Hold messages that were not sent to a removed node. Returns those that are not for singletons."""
        for each in self._managers.values():
            each.find_host()
        rest = list[BufferedMessage]()
        for unsent in lost:
            frame = wire.unpack(wire.ActorFrame, unsent.body) if unsent.kind == FrameKind.ACTOR else None
            path = frame.path.removeprefix("/").removesuffix(f"/{REMAINING}") if frame is not None else ""
            manager = self._managers.get(path)
            read = self.cluster.node.refs.read_back(peer, frame) if frame is not None and manager is not None else None
            if manager is None or read is None:
                rest.append(unsent)
            else:
                manager.take_back(unsent.uid, *read)
        return rest

    def _on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        message, sender = unpack(body), connection.link.peer.uid
        manager = self._managers.get(message.name)
        if manager is not None:
            manager.receive(sender, message)
        else:
            for answer in answer_without_singleton(self.cluster.runtime.uid, self.cluster.members, sender, message):
                self.send(answer.uid, answer.message)
