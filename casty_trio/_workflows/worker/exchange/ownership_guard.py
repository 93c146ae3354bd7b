"""Checks that a node is still a member. The runs of a removed node belong to other nodes."""

import math
from typing import Final

from casty_trio._base.event_loop import current_time
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._workflows.worker.exchange.run_table import RunTable

CONFIRMED_FOR: Final = 3.0
"""Seconds for which an exchange shows a lone node that it is a member. A new node needs longer to replace it (C11)."""


class OwnershipGuard:
    """Combines the evidence of the cluster with that of the exchanges.

    Attributes:
        confirmed_at: the start of the last exchange that has found this node among the members.
        confirmed_with: the members that this node knew at that time.
    """

    def __init__(self, cluster: ClusterService, runs: RunTable) -> None:
        self.confirmed_at = -math.inf
        self.confirmed_with: tuple[Member, ...] = ()
        self._cluster = cluster
        self._runs = runs

    async def wait_confirmed(self) -> None:
        since = current_time() - CONFIRMED_FOR
        await self._runs.wait_until(lambda: self.confirmed_at >= since or self._would_notice_pause())
        while self._cluster.is_unconfirmed():
            await self._cluster.wait_confirmed()

    def _would_notice_pause(self) -> bool:
        """Whether this node has had another member to send heartbeats to ever since `confirmed_at`.

        Only a late heartbeat reveals a pause, and a lone node sends none. Newer members do not count: a node that was
        replaced during a pause still accepts the requests to join that have waited for it.
        """
        others = {member.uid for member in self.confirmed_with} - {self._cluster.runtime.uid}
        return any(member.uid in others and member.status < MemberStatus.EXITING for member in self._cluster.members)

    def is_member(self, uid: int) -> bool:
        return uid in self._cluster.by_uid and not self._cluster.gossip.ended
