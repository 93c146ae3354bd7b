"""The state that the membership of a node keeps about its store. `StoreMembership` calls the store, and uses this state."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from casty_trio._base.interfaces.events import ClusterState
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.member_table import MemberRow
from casty_trio._cluster.membership.member_table_rules import INTERVAL, LATE_AFTER, Suspects
from casty_trio._cluster.membership.membership_view import MAX_MEMBERS
from casty_trio._cluster.membership.messages import Address, CounterStandsStill, Replaced
from casty_trio._cluster.remote.node import Node


class LastSurvey(NamedTuple):
    """The time at which another node last reported which cluster it is in, and the id of that cluster; 0 for none."""

    at: float
    cluster: int


class PendingDecision(NamedTuple):
    """The uids that this node has decided to declare down, and when. They are down once their stored rows are deleted."""

    at: float
    down: tuple[int, ...]


@dataclass
class ReportedLoss:
    """The reports of other members that this node has lost the store, since its last read of the table of members.

    Attributes:
        seconds: for how long reports have arrived.
        last_at: the time of the last one.
        owns_runs: whether a member has found workflows of this node in the store.
    """

    seconds: float = 0.0
    last_at: float | None = None
    owns_runs: bool = False

    def add(self, report: CounterStandsStill, now: float) -> None:
        if self.last_at is not None:
            # A long gap does not count: the other members may have lost the store, too.
            self.seconds += min(now - self.last_at, LATE_AFTER)
        self.last_at = now
        self.owns_runs |= report.owns_runs


class StoreContact:
    """Tracks whether this node reaches the table of members, and what the table has to record next.

    A node without a store has one, too. It never has a recent table, and nobody handles its requests for one.

    Parameters:
        node: has the clock, the log and the peers.
        send: sends a message of the membership to the node with an address and a uid.
        has_store: whether the node has a store, and so a row in its table of members.

    Attributes:
        has_store: as above.
        request_table: called when the table should be read soon. `StoreMembership` sets it.
        explain_wait: returns why this node has not joined a cluster. `StoreMembership` sets it.
        read_at: when the last read started that has found the row of this node.
        previous_read_at: the same for the previous memberships of this node.
        pending: the last decision against unreachable members, while it is valid.
        downed: the members that were declared down, until their rows are deleted.
        surveys: the nodes that have recently asked this node for its cluster, or reported theirs.
        stalled_members: the other members whose heartbeat counters had stopped growing in the last table.
        loss: the reports that this node has lost the store.
        on_loss_reported: functions that are called after each such report. A member sends one per second.
    """

    def __init__(self, node: Node, send: Callable[[Address, int, object], None], *, has_store: bool) -> None:
        self.has_store: bool = has_store
        self.request_table: Callable[[], None] = lambda: None
        self.explain_wait: Callable[[], str] = str
        self.read_at: float = -math.inf
        self.previous_read_at: float = -math.inf
        self.pending: PendingDecision | None = None
        self.downed: set[int] = set()
        self.surveys: dict[Address, LastSurvey] = {}
        self.stalled_members: frozenset[int] = frozenset()
        self.loss: ReportedLoss = ReportedLoss()
        self.on_loss_reported: list[Callable[[], None]] = []
        self._node = node
        self._send = send
        self._now = node.runtime.env.now
        self._members: dict[int, Member] = {}
        self._members_with_store: set[int] = set()  # they have reported that they reach it, while this node does not

    def start(self) -> None:
        """Clear the state of the previous membership, because this node starts to look for a cluster."""
        self.previous_read_at = max(self.previous_read_at, self.read_at)
        self.read_at = -math.inf
        self.pending = None
        self.downed = set()
        self.loss = ReportedLoss()
        self._members_with_store = set()

    def members_changed(self, old: ClusterState, new: ClusterState) -> None:
        """Record the members. Request a read of the store's member table if this node has just joined, or one is down."""
        self._members = {member.uid: member for member in new.members}
        before = {member.uid for member in old.members if member.status == MemberStatus.DOWN}
        down = {member.uid for member in new.members if member.status == MemberStatus.DOWN} - before
        if self.has_store and (down or not old.members):
            self.downed |= down
            self.request_table()

    # --- Reaching the store -------------------------------------------------------------------------------------------

    def table_read(self, started: float) -> None:
        """Record that the store's member table still contained this node, in a read that started at the time ``started``."""
        self.read_at = started
        self.surveys = {address: each for address, each in self.surveys.items() if each.at > started - LATE_AFTER}

    @property
    def recent_until(self) -> float:
        """The time at which the last read of the member table becomes too old to confirm this node's membership."""
        return self.read_at + LATE_AFTER

    def has_recent_table(self, now: float) -> bool:
        return now < self.recent_until

    def has_lost_store(self, role: str) -> bool:
        """Whether this node has lost the store, while another member that is up and has ``role`` still reaches it.

        An empty ``role`` matches every member.
        """
        others = (self._members[uid] for uid in self._members_with_store if uid in self._members)
        return any(member.status == MemberStatus.UP and role in ("", *member.roles) for member in others)

    def is_reached_by(self, uid: int) -> bool:
        """Whether a member seems to reach the store. The loss of the store is noticed after about 7 seconds."""
        return uid in self._members_with_store if self.has_lost_store("") else uid not in self.stalled_members

    def report_stalled_members(self, uids: Sequence[int]) -> None:
        """Notify the members whose heartbeat counters in the store have stopped growing: they may have lost the store."""
        self.stalled_members = frozenset(uids)
        for uid in uids:
            self._send(self._members[uid].address, uid, CounterStandsStill())

    def report_owned_runs(self, uid: int) -> None:
        """Notify a member that has lost the store that it owns workflows there."""
        if uid in self._members and self.has_recent_table(self._now()):  # otherwise, `stalled_members` is outdated
            self._send(self._members[uid].address, uid, CounterStandsStill(owns_runs=True))

    def note_still_counter(self, reporter: int, report: CounterStandsStill) -> bool:
        """Record a member's report that this node's heartbeat counter in the store has stopped growing.

        Returns whether `has_lost_store` may have changed.
        """
        if reporter not in self._members or self.has_recent_table(self._now()):
            return False
        if not self._members_with_store:
            text = "other members reach the store, and this node does not, or its process was paused for a while"
            self._node.cluster_log.warning(text)
        is_new = reporter not in self._members_with_store
        self._members_with_store.add(reporter)
        self.loss.add(report, self._now())
        for callback in self.on_loss_reported:
            callback()
        return is_new

    def forget_still_counter(self) -> bool:
        """Forget the reports that this node has lost the store, after a successful read. Returns whether there were any."""
        if not self._members_with_store:
            return False
        self._members_with_store = set()
        self.loss = ReportedLoss()
        self._node.cluster_log.info("this node reaches the store again")
        return True

    def report_replaced(self, rows: Iterable[MemberRow]) -> None:
        """Tell the members of the previous cluster that they are down. They may still run, and have lost the store."""
        for row in rows:
            self._send(row.address, row.uid, Replaced())

    @property
    def may_be_replaced(self) -> bool:
        """Whether this node is a member that has not managed to read the store's member table recently.

        Only such a node believes a `Replaced` message, which says that a new cluster has taken over the store.
        """
        # A node that can read the table trusts the table: the sender of `Replaced` may use a copy of the store.
        return self.has_store and bool(self._members) and not self.has_recent_table(self._now())

    # --- Unreachable members ------------------------------------------------------------------------------------------

    def propose(self, down: tuple[int, ...]) -> None:
        """Record ``down``, the uids that this node wants to declare down, and request a read of the store's member table.

        These members count as down only after this node has deleted their rows from that table.
        """
        self.pending = PendingDecision(self._now(), down)
        self.request_table()

    def heartbeat_received(self) -> None:
        """Request another read of the store's member table if a downing decision was made within the last second.

        The heartbeat's sender may complete the majority that this node needs to delete the rows of unreachable members.
        """
        if self.pending is not None and self._now() < self.pending.at + INTERVAL:
            self.request_table()

    def suspects(self, replied_at: Callable[[int], float], valid_for: float) -> Suspects:
        """Return the unreachable members that this node wants to delete from the store, and its side of the partition.

        Parameters:
            replied_at: returns when this node sent the last ping to which a member has replied.
            valid_for: seconds for which a reply counts.
        """
        if self.pending is None:
            return Suspects()
        since = max(self.pending.at, self._now() - valid_for)
        side = [uid for uid in self._members if uid not in self.pending.down and replied_at(uid) >= since]
        return Suspects(frozenset(self.pending.down), frozenset(side))

    # --- Nodes that look for a cluster --------------------------------------------------------------------------------

    def note_survey(self, sender: Address, cluster: int) -> None:
        """Record that another node has reported the id of its cluster; 0 for none.

        If the report is new and this node has not joined yet, request a read of the store's member table.
        """
        if self.has_store and len(self.surveys) < MAX_MEMBERS:
            last = self.surveys.get(sender)
            self.surveys[sender] = LastSurvey(self._now(), cluster)
            if not self._members and (last is None or last.cluster != cluster):
                self.request_table()  # the sender may have added its row, or founded the cluster

    def is_running(self, seed: Address) -> bool:
        """Whether a process runs at the address ``seed``.

        The evidence is a recent report of its cluster id, or a handshake that has failed because the secrets differ.
        """
        survey = self.surveys.get(seed)
        has_replied = survey is not None and survey.at > self._now() - LATE_AFTER
        return has_replied or self._node.peers.at(*seed).has_other_secret
