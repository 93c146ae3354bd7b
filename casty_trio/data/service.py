"""Exchanges shared values with the other nodes, so that all copies become equal.

`DataService` sends the changes of its node, compares its copy with other nodes, and waits for their confirmations if a
program wants that. `Replica` is the copy in memory, and `DataStorage` writes it to the store of the system. `KindChecker`
refuses changes of the wrong kind, and `ClientRequests` answers the requests of clients.

With a store, a majority of the members is not enough for V3. The store may let a minority remove the others, or a new node
replace all members, while they still run. Then two majorities have no common node. So the levels "majority" and "all"
also wait for a commit of the storing node: the store is the one copy that all sides have in common.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

import anyio
from anyio.lowlevel import checkpoint

from casty_trio.actors.refs import Carrier, ReplySlot
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.cluster.service import ClusterService
from casty_trio.cluster.state_machines import WakeupTimer
from casty_trio.data import replica as protocol
from casty_trio.data.kinds import KindChecker
from casty_trio.data.replica import Edit, Message, Place, Replica, VersionMap, Versions
from casty_trio.data.storage import DataStorage, Request
from casty_trio.durable.store_calls import StoreCalls
from casty_trio.env import running_thread
from casty_trio.errors import (
    DecodeError,
    EncodeError,
    LinkClosedError,
    MessageTooLargeError,
    NotEnoughNodesError,
    RequestRefusedError,
    SystemClosedError,
)
from casty_trio.event_loop import ParkingLot
from casty_trio.model.member import MemberStatus
from casty_trio.model.ref import ActorRef
from casty_trio.model.shared_data import (
    DataAccess,
    Entries,
    EntryId,
    Level,
    Position,
    ValueChange,
    ValueChanges,
    ValueName,
    check_level,
)
from casty_trio.model.shared_views import ItemReader, View
from casty_trio.remote.connection import PeerConnection, RemoteReplyRef
from casty_trio.serialization import refs
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.transport import messages
from casty_trio.transport.frames import FrameKind

LARGEST_PART: Final = 128 * 1024
"""The size of a message in bytes, after which the next changes go into another one."""

COMPARE_INTERVAL: Final = 2.0
"""Seconds between two comparisons with a random other node."""

CONFIRM_INTERVAL: Final = 0.5
"""Seconds after which a change is sent again to nodes that have not confirmed it."""

STORING_TIMEOUT: Final = 0.9
"""Seconds without a message of the storing node after which a node makes the commits for its own calls. That is slower,
because each of the two nodes has to read all rows again after a commit of the other one."""

ROOM_INTERVAL: Final = 0.01
"""Seconds between two checks whether a connection has room for the next part of what another node lacks."""

FORGET_AFTER: Final = 86_400.0
"""A node that was away for so many seconds starts from the data of the others. Its own would bring back deleted values."""

STORING: Final = (MemberStatus.UP, MemberStatus.LEAVING)
"""The statuses of members that may write to the store."""


class DataService(DataAccess):
    """The shared values of one node.

    Parameters:
        cluster: the members, and the connections to them.
        codec: encodes values.
        calls: calls the store that keeps the values; None without a store.

    Attributes:
        largest: the largest size of an item or a register in bytes.
    """

    def __init__(
        self,
        cluster: ClusterService,
        codec: StateCodec,
        calls: StoreCalls | None,
    ) -> None:
        super().__init__(codec)
        self._part = min(LARGEST_PART, cluster.runtime.all_settings.link.max_message // 2)
        self.largest: int = self._part // 2
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._now = cluster.runtime.env.now
        self._replica = Replica(cluster.runtime.uid, self._on_changed, codec.comparable)
        self._kinds = KindChecker(self._replica.shapes, codec.codec.registry.class_named)
        reader = partial(ItemReader, decode=codec.decode, warn=cluster.node.throttled_log.warning)
        self._views = _Views(self._replica, reader)
        self._storage = (
            DataStorage(calls, self._replica, cluster.runtime.log, self._on_loaded, self._on_stored) if calls else None
        )
        self._has_stored_values = False  # whether this node has the values that were in the store when the cluster began
        self._storing_node = 0  # its uid; 0 if there is none
        self._unanswered_since = math.inf  # the time of the first request to that node since its last message
        self._unsent: list[Edit] = []
        self._others: tuple[int, ...] = ()  # the other members, sorted
        self._down: set[int] = set()  # those of them that are down
        self._versions: dict[int, Versions] = {}  # what each of them has reported last
        self._is_used = False  # whether any node uses shared values; before that, nothing is sent
        self._may_answer = False  # whether this node has compared its data with all others, and may answer reads
        self._initialized = anyio.Event()  # set when this node may answer reads for the first time
        self._unused: dict[int, float] = {}  # former members without entries, each with the time when this was noticed
        self._forget_at = self._now()
        self._last_met = self._now()  # when this node was in a cluster with others
        self._receivers: set[int] = set()  # nodes to which this one is sending what they lack
        self._sender = 0  # the node that is sending what this one lacks
        self._sending_until = -math.inf
        self._compare_at = math.inf
        self._reads: dict[int, dict[int, VersionMap]] = {}  # the answers of other nodes, by number of the read
        self._last_read = 0
        self._answered = ParkingLot()  # calls that wait for other nodes
        self._changes = WeakValueDictionary[Place, anyio.Event]()  # see `follow`
        self._is_closed = False
        self._nursery = ServiceNursery(cluster.runtime.name)
        self._clients = ClientRequests(cluster.runtime, self._nursery, self, self._replica, codec)
        self._timer = WakeupTimer(self._now, self._next_wakeup, self._tick)
        cluster.node.handlers[FrameKind.DATA] = self._on_frame
        self._runtime.shutdown.add_limited_step("connections", "storing shared data", self._close)

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Follow the members, send changes, and compare the data with other nodes."""
        async with self._nursery.open():
            self._nursery.start_soon(self._follow_members, "members for shared values")
            self._nursery.start_soon(self._timer.run, "shared values")
            if self._storage is not None:
                self._nursery.start_soon(self._storage.run, "stored shared values")
            yield

    async def _follow_members(self) -> None:
        while True:
            self._update_members()
            await self._cluster.changed.wait()

    async def _close(self) -> None:
        """Store the last changes, and wake those who wait for others: there will be none."""
        self._is_closed = True
        for event in (self._initialized, *self._changes.values()):
            event.set()
        if self._storage is not None:
            await self._storage.close()

    # --- Values -------------------------------------------------------------------------------------------------------

    def declare(self, name: ValueName) -> None:
        self._kinds.declare(name)
        self.start_sharing()

    def start_sharing(self) -> None:
        """Begin to exchange values with other nodes."""
        if not self._is_used:
            self._is_used = True
            self._choose_storing_node()
            self._compare_all()
            self._timer.wake()

    def entries(self, key: str) -> Entries:
        """The entries of a value in the copy of this node."""
        return self._replica.entries(key)

    def value(self, name: ValueName) -> Any:
        return self._views.value(name, in_own_thread=running_thread() == self._runtime.thread)

    def changes(self, name: ValueName) -> ValueChanges[Any]:
        return self.follow(name.key, name.field, partial(self.value, name))

    def follow(self, key: str, field: str, read: Callable[[], Any]) -> ValueChanges[Any]:
        """Return a result when this node has the values of the others, and after each change of a value.

        Parameters:
            key: name of the value.
            field: name of a value in a map; empty for other values, and for a whole map.
            read: computes the result.
        """
        changed = self._initialized  # so that the first value is not the initial one of a node that has just started

        async def wait() -> None:
            nonlocal changed
            self._runtime.check_running()
            await changed.wait()
            if self._is_closed:
                raise SystemClosedError(f"{self._runtime.name} stops")
            changed = self._changes.setdefault((key, field), anyio.Event())

        return ValueChanges(wait, read)

    def _on_changed(self, key: str, field: str) -> None:
        if self._storage is not None and not field:
            self._storage.on_changed(key)
        self._kinds.on_changed(key, field)
        self._views.on_changed(key, field)
        self._clients.on_changed(key, field)
        event = self._changes.pop((key, field), None)
        if event is not None:
            event.set()

    async def change(self, change: ValueChange, write: Level, timeout: float, *, by_client: bool = False) -> None:
        """Change a value, and wait until enough nodes have the change.

        Raises:
            NotEnoughNodesError: there were too few in time. The change stays, and may reach the others later.
            EncodeError: the item or the content is too large.
            UsageError: the name belongs to a value of another kind, or with items of another class.
            SystemClosedError: this node has left the cluster.
        """
        self._check(write, timeout)
        await checkpoint()
        if self._cluster.has_left:
            raise SystemClosedError(f"{self._runtime.node_id} has left: change {change.key!r} in the phase 'before-leave'")
        size = len(change.payload)
        if size > self.largest:
            raise EncodeError(f"{change.key!r} cannot contain a value of {size} bytes: at most {self.largest} are allowed")
        deadline = self._now() + timeout
        if change.action != "add" and not self._initialized.is_set():  # it could not remove values that it does not have
            await self._wait_for(1, deadline, "", self._initialized.is_set, self._compare_all)
        try:
            await self._change_and_confirm(change, write, deadline, by_client=by_client)
        except NotEnoughNodesError as error:
            raise NotEnoughNodesError(f"{error}; the change stays and may reach the others later") from None

    async def _change_and_confirm(self, change: ValueChange, write: Level, deadline: float, *, by_client: bool) -> None:
        if write != "local" and change.replaces:
            try:
                await self.catch_up(write, deadline - self._now())  # so that it also replaces what has not arrived yet
            except NotEnoughNodesError:
                self._check_and_change(change, by_client=by_client)  # as after a missing confirmation
                self.send_soon()
                raise
        self._check_and_change(change, by_client=by_client)
        if write == "local":
            self.send_soon()
        else:
            await self.wait_confirmed(write, deadline - self._now(), with_others=change.replaces)

    def _check_and_change(self, change: ValueChange, *, by_client: bool) -> None:
        if change.action == "delete" and not by_client:
            self._kinds.on_deleted(change.key, change.field)
        else:
            self._kinds.check(change, by_client=by_client)
        self.change_here(change, by_client=by_client)

    def change_here(self, change: ValueChange, *, by_client: bool = False) -> None:
        """Change a value on this node. Then call `send_soon`, or wait for a confirmation."""
        self._unsent += self._replica.change(change, int(self._runtime.env.wall_time() * 1000), by_client=by_client)

    def send_soon(self) -> None:
        """Send the changes of this node without waiting for a confirmation."""
        self._timer.wake()

    @property
    def last_edit(self) -> EntryId:
        """The last `Edit` of this node."""
        return self._replica.author, self._replica.versions.get(self._replica.author, 0)

    def _count_with(self, versions: VersionMap) -> int:
        """The number of nodes that have these edits, this node included."""
        return 1 + sum(_includes(each.versions, versions) for each in self._versions.values())

    async def wait_confirmed(self, write: Level, timeout: float, *, with_others: bool = False) -> None:
        """Wait until enough nodes have all changes that were made by this node until now.

        Parameters:
            write: how many nodes are needed.
            timeout: time limit in seconds.
            with_others: whether they also need the changes that this node has received. A change does not remove an entry
                again that another node has removed, so it is complete only together with that removal.

        Raises:
            NotEnoughNodesError: there are too few in time.
        """
        versions = dict(self._replica.versions) if with_others else dict([self.last_edit])

        def ask() -> None:
            is_enough = bool(self._unsent) and not with_others
            self._send_edits(confirm=is_enough)
            if not is_enough:
                self._compare_all()  # the others request what they lack, and confirm it

        try:
            deadline = self._now() + timeout
            await self._wait_for(write, deadline, "have the change", lambda: self._count_with(versions), ask)
            await self._wait_stored(write, deadline, versions)
        finally:
            self.send_soon()  # nothing was sent if no other node is needed, or if the caller was cancelled

    async def read(self, name: ValueName, level: Level, timeout: float) -> Any:
        await self.prepare_read(level, timeout)
        return self.value(name)

    async def prepare_read(self, level: Level, timeout: float) -> None:
        """Wait until this node has all changes that enough nodes have now.

        Raises:
            NotEnoughNodesError: too few have answered in time.
            SystemClosedError: this node has left the cluster.
        """
        self._check(level, timeout)
        if level == "local":
            await checkpoint()
        else:
            await self.catch_up(level, timeout)

    async def catch_up(self, level: Level, timeout: float) -> None:
        """Wait until this node has all changes that enough nodes have now.

        Raises:
            NotEnoughNodesError: too few have answered, or this node has not received the changes in time.
        """
        deadline = self._now() + timeout
        versions: dict[int, VersionMap] = {}

        def ahead() -> set[int]:
            """The nodes that had changes which are missing here."""
            return {uid for uid, each in versions.items() if self._replica.lacks(each)}

        def has_all() -> bool:
            return ahead().isdisjoint(self._others)

        def request() -> None:
            for uid in ahead().intersection(self._others):
                self._request_missing(uid)  # does nothing after the first one

        while not versions or ahead():  # again if a node has left before it has sent its changes: others may have them
            versions = await self._read_versions(level, deadline)
            await self._wait_for(1, deadline, "", has_all, request)

    async def _read_versions(self, level: Level, deadline: float) -> dict[int, VersionMap]:
        """The present versions of enough nodes, by node."""

        def ask() -> None:
            self._send(protocol.ReadRequest(number), *(uid for uid in self._others if uid not in answers))

        def count() -> int:
            return sum(uid in self._others for uid in answers) + self._may_answer

        with self._collect_replies() as (number, answers):
            await self._wait_for(level, deadline, "have answered", count, ask)
        stored = await self._wait_stored(level, deadline, {})
        return {**answers, **stored, self._runtime.uid: self._replica.versions}

    async def _wait_stored(self, level: Level, deadline: float, versions: VersionMap) -> dict[int, VersionMap]:
        """Wait for a new commit that contains some edits, if there is a store and the level needs it.

        Returns:
            The versions in the store, by the node that has written them.
        """
        storage = self._storage
        if storage is None or level not in ("majority", "all"):
            return {}

        def ask() -> None:
            now, uid = self._now(), self._storing_node
            if uid in self._others:
                self._send_edits(confirm=False)  # they have to arrive before the request
                self._send(protocol.StoreRequest(number, versions), uid)
                self._compare(uid)  # it replies to this also while the store is slow
                self._unanswered_since = min(self._unanswered_since, now)
            if uid not in self._others or now >= self._unanswered_since + STORING_TIMEOUT:
                storage.request_commit((self._runtime.uid, number))

        with self._collect_replies() as (number, replies):
            try:
                await self._wait_for(1, deadline, "", lambda: len(replies), ask)
            except NotEnoughNodesError:
                raise NotEnoughNodesError(f"the store is needed for {level!r}, and no node has reached it in time") from None
        return replies

    @contextmanager
    def _collect_replies(self) -> Generator[tuple[int, dict[int, VersionMap]]]:
        """Yield the number for a new request, and a dict that gets the versions in its replies, by node."""
        self._last_read = number = self._last_read + 1
        self._reads[number] = {}
        try:
            yield number, self._reads[number]
        finally:
            del self._reads[number]

    async def hand_over(self, timeout: float) -> None:
        """Wait until a member that stays has the present values, because this node leaves.

        Returns at once if no other member stays or can be reached.
        """
        versions = {author: number for author, number in self._replica.versions.items() if author not in self._unused}

        def count() -> int:
            state = self._cluster.state
            staying = {member.uid for member in state.members if member.status < MemberStatus.LEAVING}
            staying -= {self._runtime.uid, *(member.uid for member in state.unreachable)}
            reports = [each.versions for uid, each in self._versions.items() if uid in staying]
            return sum(_includes(each, versions) for each in reports) if staying else 1

        if self._is_used and self._others:
            try:
                await self._wait_for(1, self._now() + timeout, "have all values", count, self._compare_all)
            except NotEnoughNodesError as error:
                self._runtime.log.warning("leaving, although no other node has all shared values: %s", error)
            except SystemClosedError:
                return

    def _check(self, level: Level, timeout: float) -> None:
        check_level(level, timeout)
        self._runtime.check_running()
        self._runtime.check_thread()

    async def _wait_for(
        self,
        level: Level,
        deadline: float,
        what: str,
        count: Callable[[], int],
        ask: Callable[[], object],
    ) -> None:
        """Wait until enough nodes have answered. Ask them again from time to time.

        Parameters:
            level: how many nodes are needed.
            deadline: end of the time limit.
            what: what they have to do, for errors; empty if this node waits for values.
            count: returns the number of nodes that have done it, or whether this node has the values.
            ask: asks the others.
        """

        def reached() -> bool:
            return bool(self._cluster.members) and count() >= self._needed(level)  # a node in no cluster is no majority

        await checkpoint()
        with anyio.move_on_after(max(0.0, deadline - self._now())):
            while not reached():
                if self._is_closed or self._cluster.has_left:
                    raise SystemClosedError(f"{self._runtime.node_id} is in no cluster any more, and reaches no other node")
                ask()
                with anyio.move_on_after(CONFIRM_INTERVAL):
                    while not reached():
                        await self._answered.park()
        if reached():
            return
        needed, members = self._needed(level), len(self._others) + 1
        if not self._cluster.members:
            raise NotEnoughNodesError(f"{self._runtime.node_id} is in no cluster at the moment; its log says why")
        if needed > members:
            raise NotEnoughNodesError(f"{needed} nodes are needed, and the cluster has only {members}")
        if not what:
            raise NotEnoughNodesError(f"{self._runtime.node_id} has not received all shared values in time")
        raise NotEnoughNodesError(f"{needed} of {members} nodes are needed, and only {count()} {what} in time")

    def _needed(self, level: Level) -> int:
        members = len(self._others) + 1
        return level if isinstance(level, int) else {"local": 1, "majority": members // 2 + 1, "all": members}[level]

    # --- Other nodes --------------------------------------------------------------------------------------------------

    def _update_members(self) -> None:
        now, uid = self._now(), self._runtime.uid
        if self._replica.author != uid:  # this node has joined again as a new member
            self._replica.author, self._may_answer = uid, False
            if now - self._last_met > FORGET_AFTER:
                self._replica.clear()
        if not self._cluster.members:
            self._may_answer = False  # it may join another cluster next, whose values it does not have
        before = self._others
        # Members that are down count until they are removed. By then, no other node answers them any more.
        self._others = tuple(sorted(member.uid for member in self._cluster.members if member.uid != uid))
        self._down = {member.uid for member in self._cluster.members if member.status == MemberStatus.DOWN}
        if self._others or before:
            self._last_met = now
        self._versions = {each: versions for each, versions in self._versions.items() if each in self._others}
        self._compare_at = min(self._compare_at, now + COMPARE_INTERVAL) if self._others else math.inf
        self._compare(*(each for each in self._others if each not in before))
        self._choose_storing_node()
        self._check_complete()
        self._answered.unpark_all()  # another number of nodes may be needed
        self._timer.wake()

    def connected(self, uid: int) -> None:
        """Compare the data with a member on a new connection: messages before it may be lost."""
        if uid in self._others:
            self._compare(uid)

    def _check_complete(self) -> None:
        """Check whether this node may answer reads: it must have all changes that a majority has confirmed before it joined.

        So it has to compare its copy with all other members. A member that cannot be reached will be removed. If the
        cluster has a store, this node also needs the values that were stored when the cluster began.
        """
        if self._may_answer or not self._cluster.members:
            return
        compared = [each for each in self._versions.values() if not self._replica.lacks(each.versions)]
        self._has_stored_values = self._has_stored_values or any(each.has_stored for each in compared)
        if len(compared) == len(self._others) and (self._has_stored_values or self._storage is None):
            self._may_answer = True
            self._initialized.set()
            self._answered.unpark_all()

    # --- The store ----------------------------------------------------------------------------------------------------

    def _choose_storing_node(self) -> None:
        """The oldest member that can be reached, and has not lost the store, writes the values to the store."""
        state, uid = self._cluster.state, self._runtime.uid
        if self._storage is not None and state.members:  # the last member still writes after it has left
            candidates = [member for member in state.members if member not in state.unreachable and member.status in STORING]
            with_store = [member for member in candidates if self._cluster.store.is_reached_by(member.uid)]
            oldest = min(with_store, key=lambda member: member.age, default=None)
            self._storing_node = 0 if oldest is None else oldest.uid
            self._storage.set_storing(self._is_used and self._storing_node == uid)

    def _on_loaded(self) -> None:
        """This node has merged the values of the store."""
        self._has_stored_values = True
        self._compare_all()
        self._check_complete()

    def _on_store_request(self, uid: int, message: protocol.StoreRequest) -> None:
        if self._replica.lacks(message.versions):
            self._request_missing(uid)  # the sender repeats its request
        elif self._storage is not None:
            self._storage.request_commit((uid, message.number))

    def _on_stored(self, request: Request, versions: VersionMap) -> None:
        uid, number = request
        if uid != self._runtime.uid:
            self._send(protocol.ReadAnswer(number, versions), uid)
        elif number in self._reads:
            self._reads[number][uid] = versions
            self._answered.unpark_all()

    # --- Messages -----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Send new changes to all, and compare the data with the next node if it is time."""
        self._send_edits(confirm=False)
        now = self._now()
        if now >= self._compare_at and self._others:
            self._compare_at = now + COMPARE_INTERVAL
            self._compare(self._runtime.env.rng.choice(self._others))
            self._choose_storing_node()  # more members may have opened their store
        if now >= self._forget_at:
            self._forget_at = now + FORGET_AFTER / 100
            self._forget_former_members(now)

    def _forget_former_members(self, now: float) -> None:
        """Forget former members that have had no entry for a day. No other node can have their entries any more, because a
        node that was away for a day starts from the data of the others.
        """
        unused = self._replica.unused_authors() - {*self._others}
        self._unused = {uid: self._unused.get(uid, now) for uid in unused}
        self._replica.forget_authors([uid for uid, since in self._unused.items() if now - since > FORGET_AFTER])

    def _next_wakeup(self) -> float:
        return -math.inf if self._unsent else self._compare_at if self._is_used else math.inf

    def _send_edits(self, *, confirm: bool) -> None:
        unsent, self._unsent = self._unsent, []
        for message in protocol.edits_in_parts(unsent, self._part, confirm=confirm):
            self._send(message, *self._others)

    def _compare_all(self) -> None:
        self._compare(*self._others)

    def _compare(self, *uids: int) -> None:
        """Send the versions of this node to others, which answer with theirs."""
        if self._is_used:
            now = self._now()
            unused = {former: int(now - since) for former, since in self._unused.items()}
            self._send(Versions(self._replica.versions, True, self._has_stored_values, unused), *uids)

    def _send(self, message: Message, *uids: int) -> None:
        """Send a message to some nodes. If it is lost, the next comparison repairs that."""
        reserved = isinstance(message, Versions | protocol.Missing | protocol.ReadRequest)  # these are small and rare
        body = protocol.pack(message)
        for uid in uids:
            self._cluster.connections.write(uid, FrameKind.DATA, body, "a change of shared values", reserved=reserved)

    def _on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a message of another node, or a request of a client.

        Raises:
            ProtocolError: it is malformed.
        """
        if connection.peer is None:
            self._clients.on_frame(connection, body)
            return
        uid, message = connection.link.peer.uid, protocol.unpack(body)
        if uid not in self._others or uid in self._down:
            return
        self.start_sharing()
        self._last_met = self._now()
        if uid == self._storing_node:
            self._unanswered_since = math.inf
        self._on_message(connection, uid, message)
        self._check_complete()
        self._answered.unpark_all()

    def _on_message(self, connection: PeerConnection, uid: int, message: Message) -> None:
        match message:
            case protocol.Edits():
                self._on_edits(uid, message)
            case Versions():
                self._on_versions(uid, message)
            case protocol.Missing(versions):
                if uid not in self._receivers:
                    self._receivers.add(uid)
                    self._nursery.start_soon(partial(self._send_missing, connection, versions), "shared values")
            case protocol.StatePart():
                self._on_state_part(uid, message)
            case protocol.ReadRequest(number) if self._may_answer:
                self._send(protocol.ReadAnswer(number, self._replica.versions), uid)
            case protocol.StoreRequest():
                self._on_store_request(uid, message)
            case protocol.ReadAnswer(number) if number in self._reads:
                self._reads[number][uid] = message.versions
            case _:
                pass  # a read that this node may not answer yet, or that is over

    async def _send_missing(self, connection: PeerConnection, versions: VersionMap) -> None:
        """Send another node what it lacks, as fast as it reads, and leave room for the messages of actors."""
        link = connection.link
        most_queued, end = link.session.limits.queue // 4, 0  # the end of the last part, in bytes since the handshake
        part = min(self._part, link.session.max_message // 2)  # the other node may take only smaller messages
        try:
            for message in self._replica.missing_at(versions, part):
                # While a caller waits in `send`, the connection refuses the messages that actors `tell`. So first wait until
                # the queue is nearly empty. Actors may keep it full, so wait no longer than until the last part is written.
                while link.pending_bytes > most_queued and link.statistics().bytes_out < end and not link.reason:  # noqa: ASYNC110
                    await anyio.sleep(ROOM_INTERVAL)
                await link.send(FrameKind.DATA, protocol.pack(message))
                end = link.statistics().bytes_out + link.pending_bytes
        except LinkClosedError:
            pass  # the other node requests it again on the next connection
        except MessageTooLargeError as error:
            text = "some shared values cannot be sent to %s: %s"
            self._cluster.node.throttled_log.warning(("large", link.peer_name), text, link.peer_name, error)
            await anyio.sleep(30 * COMPARE_INTERVAL)  # the other node requests everything again at each comparison
        finally:
            self._receivers.remove(link.peer.uid)

    def _request_missing(self, uid: int) -> None:
        """Request what is missing here, unless a node is sending it."""
        now = self._now()
        if now >= self._sending_until:
            self._sender, self._sending_until = uid, now + COMPARE_INTERVAL
            self._send(protocol.Missing(self._replica.versions), uid)

    def _request_rest(self) -> None:
        """A node has sent all that it had: request what another one has reported beyond that."""
        self._sender, self._sending_until = 0, -math.inf
        for uid, known in self._versions.items():
            if self._replica.lacks(known.versions):
                self._request_missing(uid)
                break

    def _on_state_part(self, uid: int, message: protocol.StatePart) -> None:
        self._sender = uid
        self._sending_until = self._now() + COMPARE_INTERVAL
        self._replica.receive_part(uid, message)
        if message.versions is not None:
            self._request_rest()
            self._compare(uid)

    def _on_edits(self, uid: int, message: protocol.Edits) -> None:
        if not self._replica.receive(message.edits):
            self._request_missing(uid)
        elif message.confirm:
            self._send(Versions(self._replica.versions, False, self._has_stored_values), uid)
            if uid == self._sender:  # this was the last part of what it sends
                self._request_rest()

    def _on_versions(self, uid: int, message: Versions) -> None:
        self._versions[uid] = message
        now = self._now()
        for former, age in message.unused.items():  # use the earliest time: all nodes may be replaced within a day
            if former in self._unused:
                self._unused[former] = min(self._unused[former], now - age)
        if self._replica.lacks(message.versions):
            self._request_missing(uid)
        if message.answer:  # in any case, because the other node may lack something, too
            self._send(Versions(self._replica.versions_for(message.versions), False, self._has_stored_values), uid)


def _includes(versions: VersionMap, others: VersionMap) -> bool:
    """Whether a node with these versions has all edits of some other versions."""
    return all(versions.get(author, 0) >= number for author, number in others.items())


class _Views:
    """The values that the program of this node reads. Sets and maps stay decoded, and get their changes at the next read.

    Parameters:
        replica: the entries of the values.
        reader: creates the reader for the items of a value.
    """

    def __init__(self, replica: Replica, reader: Callable[[ValueName], ItemReader]) -> None:
        self._replica = replica
        self._reader = reader
        self._kept: dict[Place, dict[ValueName, tuple[View, Position]]] = {}
        self._current: dict[Place, dict[ValueName, View]] = {}  # the kept views that have all changes

    def value(self, name: ValueName, *, in_own_thread: bool) -> Any:
        """Return a value. Another thread changes no view, because the entries may change meanwhile."""
        place = name.key, name.field
        view = self._current.get(place, {}).get(name)
        if view is None or view.reader.knows_more_classes():
            entries = self._replica.entries(*place)
            if in_own_thread and entries and name.kind in ("set", "map"):  # programs may look up any number of unused names
                view = self._current.setdefault(place, {})[name] = self._update(name)
            else:
                view = self._create(name)
                view.apply(dict(entries))
        return view.value

    def _update(self, name: ValueName) -> View:
        kept = self._kept.setdefault((name.key, name.field), {})
        view, known = kept.pop(name, (None, None))
        if view is not None and view.reader.knows_more_classes():
            known = None
        delta = self._replica.delta(name.key, name.field, known)
        if view is None or delta.is_reset:
            view = self._create(name)
        view.apply(delta.added, delta.removed)
        kept[name] = view, delta.position
        return view

    def _create(self, name: ValueName) -> View:
        return View.create(name.kind, self._reader(name), name.field)

    def on_changed(self, key: str, field: str) -> None:
        """A value has changed."""
        self._current.pop((key, field), None)
        if not self._replica.entries(key, field):
            self._kept.pop((key, field), None)


# --- Clients ----------------------------------------------------------------------------------------------------------


class ClientRequests:
    """Runs a task for each request. It ends when the client gives up or disconnects.

    A client can have as many open requests as asks; see `AccessSettings.client_asks`.

    Parameters:
        runtime: the actors of this node.
        nursery: runs the tasks.
        data: the values of this node.
        replica: their entries.
        codec: encodes them.
    """

    def __init__(
        self, runtime: ActorRuntime, nursery: ServiceNursery, data: DataService, replica: Replica, codec: StateCodec
    ) -> None:
        self._nursery = nursery
        self._runtime = runtime
        self._data = data
        self._replica = replica
        self._read_any_ref = codec.read_ref
        self._codec = StateCodec(codec.codec, lambda _: None, self._read_ref)
        # Often, many clients read or follow the same value. This has the arguments of `_encode_delta`, and its result.
        self._last_reply: tuple[tuple[str, str, Position | None, int], bytes] | None = None
        self._replying = WeakValueDictionary[PeerConnection, anyio.Lock]()  # held while a reply waits for room

    def on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a request.

        Raises:
            ProtocolError: it is malformed.
        """
        frame = messages.unpack(messages.DataRequest, body)
        slot = connection.accept_ask(frame, "shared values")
        slot.carrier = task = _RequestTask()
        self._nursery.start_soon(partial(self._answer, slot, task, frame.request), "shared values of a client")

    async def _answer(self, slot: RemoteReplyRef, task: _RequestTask, request: messages.ValueRequest) -> None:
        with task.scope:
            try:
                self._check_access(request)
                self._data.start_sharing()
                reading = await self._handle(request)
                # Encode a reply only when it can be sent: many short requests for a large value would fill the memory.
                async with self._replying.setdefault(slot.connection, anyio.Lock()):
                    most = slot.connection.link.session.max_message // 2
                    await slot.send(reading and self._encode_delta(reading.key, reading.field, reading.known, most))
            except SystemClosedError:
                pass  # the connection ends soon, and the client asks another node
            except Exception as error:  # noqa: BLE001 - no request may end this node
                slot.connection.fail_ask(slot.number, error)
                slot.end()

    def _check_access(self, request: messages.ValueRequest) -> None:
        allowed = self._runtime.all_settings.access.client_data
        if allowed == "none" or (allowed == "read" and isinstance(request, messages.ChangeValue)):
            what = "change" if allowed == "read" else "use"
            raise RequestRefusedError(f"clients cannot {what} shared values here: see AccessSettings.client_data")

    async def _handle(self, request: messages.ValueRequest) -> messages.ReadValue | messages.FollowValue | None:
        """Carry out a request. Returns the request if the client gets a `Delta`."""
        match request:
            case messages.ChangeValue(change, level, timeout):
                self._check_change(change)
                await self._data.change(change, level, timeout, by_client=True)
                return None
            case messages.ReadValue(level=level, timeout=timeout):
                await self._data.prepare_read(level, timeout)
                return request
            case messages.FollowValue(key, field, known):
                with anyio.move_on_after(messages.FOLLOW_TIME):
                    async for digest in self._data.follow(key, field, partial(self._replica.digest, key, field)):
                        if known != Position(digest):
                            return request
                return None

    def _check_change(self, change: ValueChange) -> None:
        """Refuse a malformed change, and an item that nodes cannot decode."""
        if change.kind == "map" and change.action != "delete":
            raise RequestRefusedError("a map has no content of its own: change the values in it")
        if change.kind not in ("set", "register") or change.action == "delete":
            if change.payload:
                raise RequestRefusedError(f"this change of a {change.kind} has no item")
            return
        limit = self._codec.codec.memory_limit  # `decode` applies none, because it is made for stored values
        may_be_too_large = limit.check_body("the item", change.payload)
        try:
            item = self._codec.decode(change.payload)
        except DecodeError as error:
            how = "use the value on the nodes, too, or pass messages=[...] to their systems"
            raise RequestRefusedError(f"{self._runtime.node_id} cannot decode the item ({how}): {error}") from error
        if may_be_too_large:
            limit.check_value("the item", item)
        if change.kind == "set":
            hash(item)

    def _read_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref that a client has stored. Any other than that of an entity could contain an address of its choice."""
        if code != refs.ENTITY:
            raise DecodeError(f"a client cannot store a ref of extension type {code}")
        return self._read_any_ref(code, payload)

    def on_changed(self, key: str, field: str) -> None:
        """A value has changed."""
        if self._last_reply is not None and self._last_reply[0][:2] == (key, field):
            self._last_reply = None

    def _encode_delta(self, key: str, field: str, known: Position | None, most: int) -> bytes:
        arguments = key, field, known, most
        if self._last_reply is None or self._last_reply[0] != arguments:
            self._last_reply = arguments, messages.pack(self._replica.delta(*arguments))
        return self._last_reply[1]


class _RequestTask(Carrier):
    """Cancels the task of a request when its client gives up."""

    def __init__(self) -> None:
        self.scope: anyio.CancelScope = anyio.CancelScope()

    def ask_ended(self, slot: ReplySlot) -> None:
        self.scope.cancel()
