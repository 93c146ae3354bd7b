"""Finds two members that have no connection to each other, and selects the one that has to go down. Pure.

The failure detector suspects neither end of such a link, because indirect probes reach both. But messages have no indirect
route. The evidence here is the connection, not a heartbeat: a node is connected to all members, and pings only a few.

1. A node reports in its `Observation` each reachable member to which it has had no connection for `REPORT_AFTER` seconds.
2. The link is *broken* when both ends report each other. A crashed or paused node reports nothing.
3. After `DOWN_AFTER` seconds, one end declares itself down. That needs no majority: it stops before others take over.
4. From step 2 on, the cluster admits only nodes that are connected to its members; see `MembershipView.checks_links`.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.membership_view import MembershipView, broken_links, unreachable_uids

REPORT_AFTER: Final = 10.0
"""Seconds without a connection after which a node reports a member. A working link has reconnected by then."""

DOWN_AFTER: Final = 10.0
"""Seconds for which a broken link may still heal. Meanwhile, gossip spreads the other links that broke with it."""


class LinkWatcher:
    """Measures for how long this node has had no connection to each member.

    Parameters:
        uid: this node.
        now: the time in seconds.
        max_step: the most seconds that one call of `observe` counts, so that a pause of this process breaks no link.
    """

    def __init__(self, uid: int, now: float, max_step: float) -> None:
        self._uid = uid
        self._observed_at = now
        self._max_step = max_step
        self._disconnected_for: dict[int, float] = {}
        self._broken_for: dict[int, float] = {}

    def observe(self, now: float, view: MembershipView, is_connected: Callable[[int], bool]) -> list[int]:
        """Count the time since the last call, and return the uids of the members to report as disconnected."""
        step = min(now - self._observed_at, self._max_step)
        self._observed_at = now
        unreachable = unreachable_uids(view)
        # The time of a partition does not count, because its links need a moment to reconnect when it heals.
        self._disconnected_for = {
            member.uid: self._disconnected_for.get(member.uid, 0.0) + (0.0 if member.uid in unreachable else step)
            for member in view.members
            if member.uid != self._uid and member.status < MemberStatus.EXITING and not is_connected(member.uid)
        }
        self._broken_for = {end.uid: self._broken_for.get(end.uid, 0.0) + step for end in self._other_ends(view)}
        return [uid for uid, seconds in self._disconnected_for.items() if seconds >= REPORT_AFTER]

    def why_down(self, view: MembershipView) -> str:
        """The reason why this node has to go down now; empty if it stays."""
        ends = self._other_ends(view)
        if all(self._broken_for.get(end.uid, 0.0) < DOWN_AFTER for end in ends):
            return ""
        live = {member.uid: member for member in view.members if member.status < MemberStatus.EXITING}
        if not live.keys().isdisjoint(unreachable_uids(view)):  # the split-brain resolver may need the vote of this node
            return ""
        links = Counter(end.uid for link in broken_links(view) for end in link)
        roles = Counter(role for member in live.values() for role in member.roles)

        def rank(member: Member) -> tuple[int, bool, tuple[float, int]]:
            is_replaceable = all(roles[role] > 1 for role in member.roles)
            return links[member.uid], is_replaceable, member.age

        if rank(live[self._uid]) < max(map(rank, ends)):
            return ""
        return f"its link to {', '.join(map(str, ends))} is broken, although other members reach both ends"

    def _other_ends(self, view: MembershipView) -> list[Member]:
        links = broken_links(view)
        return [other if one.uid == self._uid else one for one, other in links if self._uid in (one.uid, other.uid)]
