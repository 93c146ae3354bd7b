"""Checks whether this node is still a member of its cluster. Pure.

A node may have been removed without noticing: because it was paused, or because the network has split. Then other nodes
start its entities and singletons. To run none of them twice, their actors (`HostedActor`) pause while a `MembershipCheck` is
running. `SplitBrainResolver` starts a check when

- this node was late, so it may have been removed in the meantime,
- half or more of the members that it monitors have not replied for a while, so it may be cut off, or
- it is about to declare others down, because the members that it counts on may be on the other side by now.

Meanwhile, the failure detector monitors all members. The check succeeds when most members that are up, this one included,
have replied to a ping since it started. Members that have removed this node do not reply. If most members are to be declared
down, most of the remaining ones have to reply. If too few reply in time, the check ends, and the decision applies anyway.

If the store decides who is down, a check starts when this node was late, or when it reaches neither the store nor all
members. It has no time limit. It succeeds when the store has the row of this node, or when all members have replied.
"""

import math
from collections.abc import Mapping
from typing import Final

from casty_trio._cluster.membership.split_brain_strategies import (
    Decision,
)

MIN_REPLY_VALIDITY: Final = 3.0
"""The minimum seconds for which a reply to a ping helps to confirm this node's membership, counted from the ping."""

MAX_DURATION_FACTOR: Final = 2.0
"""The time limit of a `MembershipCheck`, as a multiple of the time that it takes to suspect a member and to down it.

The limit keeps this node from staying suspended forever.
"""


class MembershipCheck:
    """Waits for heartbeat replies from a majority, which prove that the others have not removed this node.

    Parameters:
        now: the time in seconds.
        stable_after: seconds for which a view has to be unchanged before members are declared down.
        reply_valid_for: replies to pings that are older than this many seconds do not count.

    Attributes:
        started: when the check started.
        until: when the check ends without success.
        replaced_at: when other members may start the shards and singletons of this node, if they have removed it.
        pending: the decision to apply when the check is over.
        logged: whether the log says that entities and singletons pause.
    """

    def __init__(self, now: float, stable_after: float, reply_valid_for: float) -> None:
        self.pending: Decision | None = None
        self.logged: bool = False
        self.started: float = now
        self.replaced_at: float = math.inf
        self._max_duration = MAX_DURATION_FACTOR * (reply_valid_for + stable_after)
        self._reply_valid_for = reply_valid_for
        self.restart(now)

    def restart(self, now: float) -> None:
        """Restart the time limit of the check, because this process was paused or the members to down have changed."""
        self.until: float = now + self._max_duration

    def replies_count_since(self, now: float) -> float:
        return max(self.started, now - self._reply_valid_for)

    def confirmed(self, now: float, others: Mapping[int, float]) -> bool:
        """Whether a majority has replied to heartbeats since the check started, so that this node is still a member.

        This node counts as having replied. If the ``pending`` downing decision covers half of the members or more, a
        majority of the members that it keeps is enough.

        Parameters:
            now: the time in seconds.
            others: the uids of the other members that are up, and when the latest ping was sent to which each has replied.
        """
        since = self.replies_count_since(now)
        kept = {uid: at for uid, at in others.items() if self.pending is None or uid not in self.pending.down}
        replied = 1 + sum(at >= since for at in kept.values())  # with this node
        majority_stays = 2 * (1 + len(kept)) > 1 + len(others)
        return 2 * replied > 1 + len(others if majority_stays else kept)
