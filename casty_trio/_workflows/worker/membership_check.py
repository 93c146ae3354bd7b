"""Checks that a node is still a member. The runs of a removed node belong to other nodes."""

from __future__ import annotations

import math
from typing import Final

from casty_trio._base.event_loop import current_time
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._workflows.worker.run_table import RunTable

CONFIRMED_FOR: Final = 3.0
"""Seconds for which an exchange shows a lone node that it is a member. A new node needs longer to replace it (C11)."""


class MembershipCheck:
    """Combines the evidence of the cluster with that of the exchanges.

    Attributes:
        confirmed_at: the start of the last exchange that has found this node among the members.
    """

    def __init__(self, cluster: ClusterService, runs: RunTable) -> None:
        self.confirmed_at = -math.inf
        self._cluster = cluster
        self._runs = runs

    async def wait_confirmed(self) -> None:
        # A lone node sends no heartbeats, so the cluster cannot notice that it was paused.
        since = current_time() - CONFIRMED_FOR
        await self._runs.wait_until(lambda: len(self._cluster.by_uid) > 1 or self.confirmed_at >= since)
        while self._cluster.is_unconfirmed():
            await self._cluster.wait_confirmed()

    def is_member(self, uid: int) -> bool:
        return uid in self._cluster.by_uid and not self._cluster.gossip.ended
