"""Runs the membership of a node: passes input to the pure state machines, and carries out their effects.

| Part | Decides |
| --- | --- |
| `Gossip` | which cluster this node is in, and who its members are |
| `FailureDetector` | which members this node cannot reach |
| `Downing` | when unreachable members are declared down, and which |
| `MembershipCheck` | whether this node is still a member: after it was late or cut off, and before it declares others down |

With a store, `StoreMembership` passes its table of members to `set_table`. If the store decides who is down, the decisions
of `Downing` are only `suspects`. `StoreContact` has the state for both.

After a crash, `FailureDetector` suspects the node, `Downing` decides who goes down, and the leader removes them.
The parts do not know each other; this service connects them. All input is handled synchronously, in the task that has
received it, so no locks are needed. A `WakeupTimer` calls the parts when their next work is due.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import anyio
from msgspec.structs import astuple

from casty_trio.actors.refs import WatchableRef
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.cluster import downing, failure_detector, messages
from casty_trio.cluster.downing import (
    SLOWEST_ANSWER,
    Downing,
    DowningStrategy,
    KeepLease,
    MembershipCheck,
    Situation,
    StoreDecides,
)
from casty_trio.cluster.downing_lease import probe_lease, request_lease
from casty_trio.cluster.failure_detector import FailureDetector
from casty_trio.cluster.gossip import (
    Gossip,
    GossipEffect,
    JoinRejected,
    MemberRefuted,
    MembershipEnded,
    Sender,
    ViewChanged,
)
from casty_trio.cluster.member_events import MemberLog, changes, state_of
from casty_trio.cluster.membership_view import MembershipView, unreachable_pairs, unreachable_uids
from casty_trio.cluster.messages import (
    Address,
    CounterStandsStill,
    DetectorMessage,
    GossipView,
    Replaced,
    SendToAddress,
    Survey,
    SurveyAnswer,
)
from casty_trio.cluster.state_machines import EffectQueue, WakeupTimer
from casty_trio.cluster.store_contact import StoreContact
from casty_trio.cluster.table_watcher import Suspects
from casty_trio.errors import LinkClosedError, LinkFullError, MessageTooLargeError, ProtocolError
from casty_trio.model.address import ActorAddress
from casty_trio.model.events import ClusterState
from casty_trio.model.lease import Lease
from casty_trio.model.member import Member, MemberStatus
from casty_trio.model.member_table import MemberTable
from casty_trio.model.statistics import MembershipStatistics
from casty_trio.remote.connection import PeerConnection
from casty_trio.remote.node import Node
from casty_trio.remote.peers import Peer
from casty_trio.transport.connection import Link
from casty_trio.transport.frames import FrameKind

SHORT_PAUSE: Final = 2.0
"""Shorter pauses of the process, in seconds, are not logged: they are common while many nodes start."""

SHORT_CHECK: Final = 1.0
"""Shorter checks of the membership, in seconds, are not logged."""

JOIN_TIMEOUT: Final = 15.0
"""Seconds after which a node with a store reports that it cannot join; it keeps trying. A start after a crash of all members
takes 9 seconds."""

Effect: TypeAlias = GossipEffect | failure_detector.DetectorEffect


class Host(Protocol):
    """A service that runs actors for the whole cluster, and may do so only while this node is a member."""

    @property
    def hosts_nothing(self) -> bool: ...
    def node_left(self) -> None: ...
    def node_downed(self) -> None: ...


class ClusterService:
    """The membership of one node.

    Parameters:
        node: the node.
        seeds: the addresses of the seed nodes; None if they are not known yet.
        roles: the roles of the node.
        strategy: decides which unreachable members to declare down; None declares nobody down.
        required: how many nodes found a cluster together, this node included; None for a majority of the seeds.
        has_store: whether the node has a store, and so a row in its table of members.

    Attributes:
        runtime: the actors of the node.
        log: logs the changes of the cluster.
        gossip: decides on the members. It is set by `open`, before any connection is accepted.
        state: the cluster as programs see it.
        by_uid: its members.
        changed: set and replaced at each change, and when a check of the membership ends.
        on_seeds_needed: called when the seeds should be looked up soon.
        join_problem: the error message for asks if this node cannot join a cluster; empty at other times.
        on_changed: functions that are called when `state`, `join_problem` or `StoreContact.has_lost_store` has changed.
        on_merged: functions that are called when nodes outside this cluster may have changed the store: a node has joined
            whose last cluster has yielded, or the row of a member has outlasted its membership.
        on_ended: functions that are called when this node is no longer a member.
        hosts: the services for shards and singletons.
        store: what this node knows about its table of members.
    """

    def __init__(
        self,
        node: Node,
        seeds: tuple[Address, ...] | None,
        roles: tuple[str, ...],
        strategy: DowningStrategy | None,
        *,
        required: int | None,
        has_store: bool,
    ) -> None:
        self.node: Node = node
        self.runtime: ActorRuntime = node.runtime
        self._seeds = seeds
        self._roles = roles
        self._strategy = strategy
        self._required = required
        self._store_decides = isinstance(strategy, StoreDecides)
        self._settings = node.runtime.all_settings.cluster
        self._detector_settings = node.runtime.all_settings.detector
        self._late_after = self._detector_settings.late_after
        self._now: Callable[[], float] = node.runtime.env.now
        self.log: MemberLog = MemberLog(node.cluster_log, node.runtime.name, self.dial_error)
        self.state: ClusterState = ClusterState()
        self.by_uid: dict[int, Member] = {}
        self.changed: anyio.Event = anyio.Event()
        self.on_seeds_needed: Callable[[], None] = lambda: None
        self.join_problem: str = ""
        self._join_by = math.inf  # when `join_problem` is set; infinity after that, and for a member
        self.on_changed: list[Callable[[], None]] = []
        self.on_merged: list[Callable[[], None]] = []
        self.on_ended: list[Callable[[MembershipEnded], None]] = []
        self.hosts: list[Host] = []
        self.store: StoreContact = StoreContact(node, self._send, has_store=has_store)
        self._former_members: tuple[Member, ...] = ()  # of the last cluster, until this node has joined again
        self._managed: tuple[Address, ...] = ()  # the peers that are wanted or members
        self._effects: EffectQueue[Effect] = EffectQueue(self._perform)
        self._nursery = ServiceNursery(node.runtime.name)
        self._timer = WakeupTimer(self._now, self._next_wakeup, self._tick)
        self.gossip: Gossip
        self._detector: FailureDetector
        self._downing: Downing
        self._reported_removed_by: set[int] = set()  # members that refuse connections of this node as removed
        self._merges = 0
        self._versions = self._messages = self._bytes = 0  # statistics of earlier memberships, and of all messages
        self._check: MembershipCheck | None = None  # whether this node is still a member
        self._no_check_before = -math.inf  # silent neighbours start no check before this time
        node.handlers[FrameKind.MEMBERSHIP] = node.handlers[FrameKind.VIEW] = self._on_frame

    # --- Life cycle ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Look for a cluster, and call the parts whenever their next work is due."""
        async with self._nursery.open():
            self._begin()
            self._nursery.start_soon(self._timer.run, "membership")
            yield

    def _begin(self, *, moves: bool = False) -> None:
        """Look for a cluster. ``moves`` means that the last cluster of this node has yielded to another one."""
        runtime, now = self.runtime, self._now()
        self._reported_removed_by.clear()
        self._no_check_before = -math.inf
        rng, settings, has_store = runtime.env.rng, self._settings, self.store.has_store
        former = [member.address for member in self._former_members]
        self.store.begin()
        self._join_by = now + JOIN_TIMEOUT if has_store else math.inf
        self.gossip = Gossip(
            self.self_node, self._seeds, former, settings, rng, now, self._required, moves=moves, has_store=has_store
        )
        self._detector = FailureDetector(runtime.uid, self._detector_settings, rng)
        self._downing = Downing(self._strategy, settings)
        self.log.begin(now)
        self._update_connections(self.state)
        self._perform_all(self.gossip.tick(now))
        if isinstance(self._strategy, KeepLease) and isinstance(self._strategy.acquire, Lease):
            self._nursery.start_soon(partial(probe_lease, self.node, self._strategy.acquire), "lease")

    @property
    def has_left(self) -> bool:
        """Whether this node has left the cluster by itself."""
        return self.gossip.ended is not None and self.gossip.ended.left

    @property
    def members(self) -> tuple[Member, ...]:
        """The members of the cluster, this node included, sorted by address; empty before this node has joined."""
        return self.state.members

    @property
    def self_node(self) -> Member:
        """This node as a member; before it has joined, the member that it is going to be."""
        me = Member(self.runtime.uid, *self.node.address, self.runtime.node_id, self._roles)
        return self.by_uid.get(me.uid, me)

    @property
    def looks_for_cluster(self) -> bool:
        """Whether this node is in no cluster and wants to join or found one, for the first time or again."""
        return not self.members and not self.gossip.ended

    @property
    def hosts_nothing(self) -> bool:
        """Whether no shard and no singleton runs on this node."""
        return all(host.hosts_nothing for host in self.hosts)

    def statistics(self) -> MembershipStatistics:
        versions = self._versions + self.gossip.version
        return MembershipStatistics(versions, self._messages, self._bytes, self._detector.statistics)

    def rejoin(self) -> None:
        """Begin again as a new member."""
        former = self.gossip
        self._versions += former.version
        self._former_members = tuple(m for m in self.members or self._former_members if m.uid != former.me.uid)
        self._publish(ClusterState())
        self.node.peers.quarantined.clear()  # the cluster that this node joins may consist of members that it has removed
        self._begin(moves=former.ended is not None and former.ended.moves)
        self.on_seeds_needed()
        self.store.request_table()

    def set_seeds(self, seeds: Iterable[Address]) -> None:
        """Take the result of a look-up."""
        self._perform_all(self.gossip.set_seeds(self._now(), seeds))
        self._update_connections(self.state)

    def connected(self, peer: Peer) -> None:
        """There is a new connection to a node, so its process has not ended."""
        self._detector.refusing.discard(peer.uid)
        is_dialled = peer.connection is not None and peer.connection.link.session.dial.number
        if is_dialled and peer.wanted and self.members and peer.uid not in self.by_uid:
            self.on_seeds_needed()

    def connection_refused(self, uid: int) -> None:
        """Nothing listens at the address of a member any more."""
        if not self.gossip.ended:
            self._perform_all(self._detector.on_connection_refused(self._now(), uid))

    def has_ended(self, member: Member) -> bool:
        """Whether a member is down because its process has ended. Otherwise, it may still run until it is removed."""
        return member.status == MemberStatus.DOWN and member.uid in self._detector.refusing

    def refused_as_gone(self, host: str, port: int) -> None:
        """A member refuses this node as removed. If half of the members do so, this node declares itself down.

        Half is enough, because in a cluster of two, only one member is left to refuse this node.
        """
        self._reported_removed_by.update(member.uid for member in self.members if member.address == (host, port))
        if 2 * len(self._reported_removed_by & self.by_uid.keys()) >= len(self.members):
            self.down([self.runtime.uid], "half of the members or more report that it was removed")

    async def exchange_views(self, link: Link) -> None:
        """Send the view to a process with which there can be no other connection, and handle its view.

        One of the two has declared the other one gone. If both have, they are in two parts of a split cluster.
        """
        gossip, sender = self.gossip, Sender(link.peer.uid, (link.peer.host, link.peer.port))

        def on_frame(kind: int, body: memoryview) -> None:
            message = messages.unpack(body)
            if kind != FrameKind.VIEW or not isinstance(message, GossipView):
                raise ProtocolError("this connection is only for an exchange of views")
            if gossip is self.gossip and gossip.view is not None and gossip.view.cluster == message.view.cluster:
                self._perform_all(gossip.receive(self._now(), sender, message))

        if gossip.view is not None and not (gossip.ended or self.is_unconfirmed()):
            self._write(link.write, FrameKind.VIEW, messages.pack(GossipView(gossip.view)), "the list of members")
        link.close("the view is sent")
        await link.run(on_frame)

    def leave(self, *, wait: bool = True) -> None:
        """Leave the cluster; ``on_ended`` is called when the others have agreed, or at once without ``wait``."""
        self._perform_all(self.gossip.leave(self._now(), wait=wait))

    def down(self, uids: Sequence[int], why: str) -> None:
        """Declare members down."""
        self.log.downing(self.runtime.uid, [member for member in self.state.members if member.uid in uids], why)
        self._perform_all(self.gossip.down(self._now(), uids, why))

    def dial_error(self, address: Address) -> str:
        """The reason why the last dial to an address has failed; empty if it has not."""
        peer = self.node.peers.known(*address)
        return peer.problem if peer is not None else ""

    # --- The table of members in the store ----------------------------------------------------------------------------

    @property
    def has_seeds(self) -> bool:
        """Whether the program has given this node other seeds than itself, or a discovery."""
        return self._seeds is None or bool(self.gossip.seeds)

    def set_table(self, table: MemberTable, began: float, known: Collection[int]) -> None:
        """Take a table in which this node is not down; see `Gossip.set_table`."""
        self.store.table_read(began)
        self.gossip.reaches_store = True
        self._perform_all(self.gossip.set_table(self._now(), table, began, known))
        if not self.members:
            self._update_connections(self.state)
        self._finish_check_if_confirmed()
        if self.store.forget_still_counter():
            self._report_change()

    def suspects(self) -> Suspects:
        """See `StoreContact.suspects`."""
        return self.store.suspects(self._detector.answered_ping_sent_at, self._answer_valid_for)

    def _drop_outdated_suspects(self, now: float) -> None:
        if self.store.pending is not None and not self._downing.decided:
            self.store.pending = None
            self._detector.monitor_all(now, wanted=self._check is not None)

    # --- Time ---------------------------------------------------------------------------------------------------------

    def _next_wakeup(self) -> float:
        if self.gossip.ended:
            return math.inf
        due = min(self.gossip.next_wakeup, self._detector.next_wakeup, self._downing.next_wakeup, self._join_by)
        if self.gossip.reaches_store:
            due = min(due, self.store.recent_until)
        return due if self._check is None else min(due, self._check.until)

    def _tick(self) -> None:
        """Do everything that is due. The detector comes first, because a late node must not judge others."""
        now = self._now()
        self._perform_all(self._detector.tick(now))
        self.gossip.reaches_store = self.store.has_recent_table(now)
        self._check_if_out_of_touch(now)
        decision = self._downing.tick(now)
        if decision is not None:
            self._carry_out(decision)
        self._perform_all(self.gossip.tick(now))
        if self.gossip.view is None and not self.gossip.ended and not self.store.has_store:
            self.log.waiting(now, self.gossip.survey_progress(now))
        if now >= self._join_by:
            self._report_join_problem()
        if self._check is not None:
            self._log_pause(now, self._check)
            if now >= self._check.until:
                self._finish_check(self._check, math.inf)

    def _report_join_problem(self) -> None:
        self._join_by, reason = math.inf, self.store.explain_wait()
        self.join_problem = f"{self.runtime.node_id} cannot join its cluster, and keeps trying: {reason}"
        self.node.cluster_log.error("this node cannot join its cluster, so its calls fail until it has joined: %s", reason)
        self._notify()
        for callback in self.on_changed:
            callback()

    # --- Membership check ---------------------------------------------------------------------------------------------

    def is_unconfirmed(self) -> bool:
        """Whether this node may have been removed without noticing. Then its shards and singletons are suspended.

        This starts a check if the node is late, because actors may run before the timer.
        """
        if self._check is None and self._now() > self._timer.due_at + self._late_after and not self.gossip.ended:
            self._perform_all(self._detector.check_lateness(self._now()))
        return self._check is not None

    async def wait_confirmed(self) -> None:
        """Wait until it is clear whether this node is a member."""
        while self._check is not None:
            await self.changed.wait()

    def _start_check(self, now: float) -> None:
        """Start a check, or begin it again, unless nobody is ever declared down or no other member is up."""
        may_be_removed = self.members if self._store_decides else self._strategy is not None and self._others_up()
        if self._check is None and may_be_removed and not self.gossip.ended:
            patience = math.inf if self._store_decides else self._stable_after
            self._check = MembershipCheck(now, patience, self._answer_valid_for)
        if self._check is not None:  # a check that was already running begins again
            self._check.restart(now)
            self._detector.monitor_all(now, wanted=True)
            self._timer.wake()
            self.store.request_table()

    def _others_up(self) -> list[int]:
        members = self.gossip.view.members if self.gossip.view is not None else ()
        return [m.uid for m in members if m.status == MemberStatus.UP and m.uid != self.runtime.uid]

    @property
    def _stable_after(self) -> float:
        return downing.stable_after(self._settings, 1 + len(self._others_up()))

    @property
    def _answer_valid_for(self) -> float:
        return max(self._detector_settings.pause, SLOWEST_ANSWER) + self._detector_settings.heartbeat

    def _check_if_out_of_touch(self, now: float) -> None:
        """Start a check if too many neighbours are silent. If it fails, start no other one before they have answered."""
        is_out_of_touch = self._detector.out_of_touch(now, self._answer_valid_for + self._detector_settings.heartbeat)
        if self._store_decides:
            if self._check is None and (is_out_of_touch or self._misses_members) and not self.store.has_recent_table(now):
                self._start_check(now)
            self._finish_check_if_confirmed()
        elif not is_out_of_touch:
            self._no_check_before = -math.inf
        elif self._check is None and now > self._no_check_before:
            self._start_check(now)

    def _finish_check_if_confirmed(self) -> None:
        if self._check is not None:
            now, answers = self._now(), {uid: self._detector.answered_ping_sent_at(uid) for uid in self._others_up()}
            if self._is_confirmed(now, self._check, answers):
                self._finish_check(self._check, now + self._answer_valid_for)

    def _is_confirmed(self, now: float, check: MembershipCheck, answers: dict[int, float]) -> bool:
        if not self._store_decides:
            return check.confirmed(now, answers)
        if self.store.read_at >= check.started and self.store.has_recent_table(now):
            return True
        since = check.answers_count_since(now)
        return not (self.gossip.outdated or self._misses_members) and all(at >= since for at in answers.values())

    @property
    def _misses_members(self) -> bool:
        return any(member.status < MemberStatus.EXITING for member in self.state.unreachable)

    def _log_pause(self, now: float, check: MembershipCheck) -> None:
        """Log that entities and singletons pause. Most checks end within milliseconds, and are not logged."""
        if not check.logged and now >= check.started + SHORT_CHECK:
            check.logged = True
            text = "too few members answer, so this node may have been removed: its entities and singletons pause"
            self.node.cluster_log.warning(text)

    def _finish_check(self, check: MembershipCheck, no_other_before: float) -> None:
        """Resume what this node hosts, and apply the pending decision."""
        if check.logged:
            self.node.cluster_log.info("the entities and singletons of this node continue")
        self._no_check_before = no_other_before
        self._stop_check()
        if check.pending is not None:
            self._apply(check.pending.down, check.pending.why)

    def _stop_check(self) -> None:
        self._check = None
        self.gossip.outdated = False
        self._detector.monitor_all(self._now(), wanted=self.store.pending is not None)
        self._notify()

    # --- Downing ------------------------------------------------------------------------------------------------------

    def _carry_out(self, decision: downing.Decision) -> None:
        """Carry out a decision of the downing strategy."""
        if self._store_decides:
            self.store.propose(decision.down)
            self._detector.monitor_all(self._now(), wanted=True)  # the members of this side have to answer first
            return
        if decision.ask_lease is not None:
            acquire = partial(self._acquire_lease, decision.ask_lease, decision, self.state.unreachable)
            self._nursery.start_soon(acquire, "lease")
            return
        if decision.down and self.runtime.uid not in decision.down:
            self._start_check(self._now())  # the members on which this node counts may be on the other side by now
            if self._check is not None:
                self._check.pending = decision
                self._finish_check_if_confirmed()
                return
        self._apply(decision.down, decision.why)

    def _apply(self, uids: tuple[int, ...], why: str) -> None:
        if uids:
            self.down(uids, f"split-brain resolver: {why}")

    async def _acquire_lease(
        self, ask_lease: Callable[[], Awaitable[bool]], decision: downing.Decision, unreachable: tuple[Member, ...]
    ) -> None:
        """Request a lease, and declare the other side down if it is granted, or this side if not.

        Nothing happens if a member of the other side has become reachable, or was declared down, in the meantime.
        """
        gossip = self.gossip
        other_side = {member.uid for member in unreachable}.intersection(decision.down)

        def is_obsolete() -> bool:
            still_unreachable = {member.uid for member in self.state.unreachable if member.status < MemberStatus.DOWN}
            return self.gossip is not gossip or not other_side <= still_unreachable

        await anyio.sleep(decision.delay)
        refusal = await request_lease(self.node, ask_lease, is_obsolete)
        if refusal is None:
            # If more members are unreachable by now, the next decision includes them, and requests the lease again.
            if self.gossip is gossip and self.state.unreachable == unreachable:
                self._apply(decision.down, decision.why)
        elif not is_obsolete():
            self._apply(decision.otherwise, f"{decision.why}, but this side did not get the lease: {refusal}")

    # --- Messages -----------------------------------------------------------------------------------------------------

    def peer_of(self, uid: int) -> Peer | None:
        """The peer that sends to another member; None for this node, and for a uid that is no member."""
        member = self.by_uid.get(uid)
        return self.node.peers.at(*member.address) if member is not None and uid != self.runtime.uid else None

    def ref_at(self, uid: int, path: str) -> WatchableRef[Any] | None:
        """The ref of whichever actor has a path on another member; None if the uid is no member."""
        member = self.by_uid.get(uid)
        if member is None:
            return None
        ref = self.node.peers.ref(ActorAddress(self.runtime.name, path, *member.address, uid), dial=True)
        assert isinstance(ref, WatchableRef)  # as refs to other nodes are
        return ref

    def has_lost_connection(self, uid: int) -> bool:
        """Whether the connection to another member is broken. False if there was none yet."""
        peer = self.peer_of(uid)
        return peer is not None and peer.uid == uid and peer.connection is None

    def connection_to(self, uid: int) -> PeerConnection | None:
        """The connection to another member, if there is one."""
        member = self.by_uid.get(uid)
        return self.node.peers.connection_to(member.address, uid) if member is not None else None

    def write(self, uid: int, kind: int, body: bytes, content: str, *, reserved: bool = False) -> None:
        """Send a frame to another member, or drop it if there is no connection or no room: the caller repeats it.

        Parameters:
            content: what the frame contains, for the log if it is too large.
            reserved: see `WriteQueue.write_reserved`.
        """
        connection = self.connection_to(uid)
        if connection is not None:
            write = connection.link.write_reserved if reserved else connection.link.write
            self._write(write, kind, body, content)

    def write_control(self, connection: PeerConnection, kinds: tuple[int, int], body: bytes, content: str) -> None:
        """Like `write`, for a message that is sent before all others, unless it is too large for a control frame.

        Parameters:
            kinds: the kind of the control frame, and that of the normal frame for a large message.
        """
        control, normal = kinds
        if len(body) < connection.link.session.max_frame:
            self._write(connection.link.write_control, control, body, content)
        else:
            self._write(connection.link.write, normal, body, content)

    def _write(self, write: Callable[[int, bytes], object], kind: int, body: bytes, content: str) -> None:
        try:
            with suppress(LinkClosedError, LinkFullError):
                write(kind, body)
        except MessageTooLargeError as error:
            self.node.throttled_log.warning(("large", kind), "%s cannot be sent to the others: %s", content, error)

    def _on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a MEMBERSHIP or VIEW frame.

        Raises:
            ProtocolError: the frame is malformed.
        """
        message = messages.unpack(body)
        peer = connection.link.peer
        if self.gossip.ended:
            return
        self._perform_all(self._detector.check_lateness(self._now()))  # frames may be read before the timer runs
        if isinstance(message, DetectorMessage):
            self._perform_all(self._detector.on_message(self._now(), peer.uid, message))
            self._finish_check_if_confirmed()
            self.store.heartbeat_received()
        elif isinstance(message, CounterStandsStill):
            if self.store.note_still_counter(peer.uid):
                self._report_change()
        elif isinstance(message, Replaced):
            if self.store.may_be_replaced:
                self.down([self.runtime.uid], "it does not reach the store, and a new node has replaced its cluster there")
        else:
            self._on_gossip(Sender(peer.uid, (peer.host, peer.port)), message)

    def _on_gossip(self, sender: Sender, message: messages.Message) -> None:
        if self.gossip.is_only_member:
            self.gossip.hosting = not self.hosts_nothing
        if isinstance(message, Survey | SurveyAnswer):
            self.store.note_survey(sender.address, message.cluster)
        self._perform_all(self.gossip.receive(self._now(), sender, message))
        if self.gossip.needs_table and isinstance(message, messages.Join):
            self.store.request_table()

    def _send(self, address: Address, uid: int, message: Any) -> None:
        """Send a message, or drop it if there is no connection: all messages are repeated or become superfluous."""
        connection = self.node.peers.connection_to(address, uid)
        if connection is None:
            return
        body = messages.pack(message)
        self.write_control(connection, (FrameKind.MEMBERSHIP, FrameKind.VIEW), body, "the list of members")
        self._messages += 1
        self._bytes += len(body)

    # --- Effects ------------------------------------------------------------------------------------------------------

    def _perform_all(self, new: Iterable[Effect]) -> None:
        if self._effects.run(new):
            self._timer.wake()

    def _perform(self, effect: Effect) -> None:  # noqa: C901 - one case for each effect
        now = self._now()
        match effect:
            case SendToAddress(address, uid, message):
                self._send(address, uid, message)
            case failure_detector.SendHeartbeat(uid, message):
                if uid in self.by_uid:
                    self._send(self.by_uid[uid].address, uid, message)
            case ViewChanged(view):
                self._view_changed(now, view)
            case MemberRefuted(uid):
                self._detector.on_refuted(now, uid)
            case JoinRejected(address, reason):
                self.node.throttled_log.warning(
                    ("joining", *address), "%s:%d refuses to admit this node: %s", *address, reason
                )
            case MembershipEnded():
                self._end(effect)
            case failure_detector.SuspectMember(uid):
                self._effects.run(self.gossip.suspect(now, uid))
            case failure_detector.TrustMember(uid):
                self._effects.run(self.gossip.trust(now, uid))
            case failure_detector.NodeLate(seconds):
                self._on_late(now, seconds)

    def _on_late(self, now: float, seconds: float) -> None:
        if seconds >= SHORT_PAUSE:
            text = "this process was blocked or had no CPU time for %.1f s, so it does not judge other nodes for now"
            self.node.throttled_log.warning(("late",), text, seconds)
        self._downing.restart_wait(now)
        self._drop_outdated_suspects(now)
        self._start_check(now)  # this node may have been removed
        if self._check is not None:
            self.gossip.outdated = self.gossip.outdated or seconds > self._stable_after

    def _end(self, ended: MembershipEnded) -> None:
        self._effects.clear()
        if ended.left:
            for address in self._managed:
                self.node.peers.at(*address).keep_connected(wanted=False, member=False)
            self._managed = ()
        for callback in self.on_ended:
            callback(ended)
        self._stop_check()  # after `on_ended`, which has stopped what this node hosts
        if ended.left:
            self._publish(ClusterState())

    def _view_changed(self, now: float, view: MembershipView | None) -> None:
        """Pass a new view to the other parts, and to all subscribers."""
        members = view.members if view is not None else ()
        monitored = [m.uid for m in members if m.uid != self.runtime.uid and m.status < MemberStatus.EXITING]
        self._detector.set_members(now, monitored)
        if view is not None:
            situation = Situation(self.runtime.uid, view.members, unreachable_uids(view), unreachable_pairs(view))
            self._downing.observe(now, situation)
            self._drop_outdated_suspects(now)
            if self._check is not None and self._check.pending is not None and not self._downing.decided:
                self._check.pending = None  # the decision was for another situation
                self._start_check(now)
            self._finish_check_if_confirmed()
        state = state_of(view, self.runtime.uid)
        if view is not None:
            self._forget_former_members(view)
        self._update_connections(state)  # before subscribers send messages to new members
        self._publish(state)
        if view is not None and view.merges != self._merges:
            self._merges = view.merges
            self.report_merge()

    def _forget_former_members(self, view: MembershipView) -> None:
        """Drop the messages and watches for members of the last cluster that are not in the new one."""
        former, self._former_members = self._former_members, ()
        for member in former:
            if view.member(member.uid) is None:
                self.node.peers.at(*member.address).process_removed(member.uid, "it is no longer a member")

    def _publish(self, state: ClusterState) -> None:
        old, self.state = self.state, state
        self.by_uid = {member.uid: member for member in state.members}
        self._detector.refusing &= self.by_uid.keys()
        if state.members:
            self.join_problem, self._join_by = "", math.inf
        self._notify()
        if state == old:
            return
        self.store.members_changed(old, state)
        if state.members:  # without members, this node itself was removed
            for member in old.members:
                if member.uid not in self.by_uid:
                    left = member.status in (MemberStatus.LEAVING, MemberStatus.EXITING)
                    why = "it has left the cluster" if left else "it was removed from the cluster"
                    self.node.peers.remove(member, why, left=left)
        self.log.changed(self.runtime.uid, old, state)
        for event, fields in changes(old, state):
            self.runtime.publish(event, *fields)
        self._report_change()
        # The connections of a leaving member end soon. `LinkLost` must not report messages that have arrived.
        exiting = {member.uid for member in state.members if member.status == MemberStatus.EXITING}
        for uid in self.by_uid if self.runtime.uid in exiting else exiting:
            connection = self.connection_to(uid)
            if connection is not None:
                connection.link.request_confirmation()

    def _report_change(self) -> None:
        self.runtime.publish(ClusterState, *astuple(self.state))
        for callback in self.on_changed:
            callback()

    def report_merge(self) -> None:
        """Call the functions of `on_merged`."""
        for callback in self.on_merged:
            callback()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = anyio.Event()

    def _update_connections(self, state: ClusterState) -> None:
        """Keep a connection to every member and every seed."""
        wanted = dict.fromkeys(self.gossip.addresses)
        # A node in no cluster cannot decide that another one is gone, so it treats seeds and former members as members.
        members = dict.fromkeys(member.address for member in state.members or self._former_members)
        if not state.members:
            members |= wanted
        managed = tuple(address for address in wanted | members if not self.node.peers.lives_at(*address))
        for address in (*self._managed, *managed):
            self.node.peers.at(*address).keep_connected(wanted=address in wanted, member=address in members)
        self._managed = managed
