"""Reads and writes of shared values that wait for other nodes: a number of them, a majority, or all.

With a store, a majority of the members is not enough for V3. The store may let a minority remove the others, or a new node
replace all members, while they still run. Then two majorities have no common node. So the levels "majority" and "all"
also wait for a commit of the storing node: the store is the one copy that all sides have in common. A lease on the
membership would not be enough: the other side may have confirmed a write just before its lease ended.
"""

from collections.abc import Callable
from typing import Final

import anyio
from anyio.lowlevel import checkpoint

from casty_trio._base.interfaces.member import MemberStatus
from casty_trio._base.interfaces.shared_data import EntryId, Level
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._durable.shared_data import crdt_replica as protocol
from casty_trio._durable.shared_data.crdt_replica import Replica, VersionMap
from casty_trio._durable.shared_data.replication import Replicator
from casty_trio.errors import NotEnoughNodesError, SystemClosedError

CONFIRM_INTERVAL: Final = 0.5
"""Seconds after which a change is sent again to nodes that have not confirmed it."""


class Quorums:
    """Waits until enough nodes have confirmed a write, or have sent their changes for a read.

    Parameters:
        cluster: the members.
        replica: the copy of this node.
        replicator: sends the requests, and records the replies.

    Attributes:
        is_closed: whether the system stops, so that no more replies arrive.
    """

    def __init__(self, cluster: ClusterService, replica: Replica, replicator: Replicator) -> None:
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._now = cluster.runtime.env.now
        self._replica = replica
        self._replicator = replicator
        self.is_closed: bool = False

    async def wait_initialized(self, deadline: float) -> None:
        """Wait until this node has received the values of the cluster for the first time, or raise `NotEnoughNodesError`."""
        await self._wait_for(1, deadline, "", self._replicator.initialized.is_set, self._replicator.compare_all)

    @property
    def last_edit(self) -> EntryId:
        """The uid of this node, and the sequence number of its last change of any shared value; 0 if it has made none."""
        return self._replica.author, self._replica.versions.get(self._replica.author, 0)

    def _count_with(self, versions: VersionMap) -> int:
        """The number of nodes known to have all changes up to the version vector ``versions``, this node included."""
        return 1 + sum(_includes(each.versions, versions) for each in self._replicator.reported.values())

    async def wait_confirmed(self, write: Level, timeout: float, *, with_others: bool = False) -> None:
        """Wait until enough nodes have all changes that were made by this node until now.

        Parameters:
            write: how many nodes are needed.
            timeout: time limit in seconds.
            with_others: whether they also need the changes that this node has received from others. A removal needs this: if
                another node has removed the item first, only that node's change contains the removal.

        Raises:
            NotEnoughNodesError: there are too few in time.
        """
        versions = dict(self._replica.versions) if with_others else dict([self.last_edit])

        def ask() -> None:
            is_enough = self._replicator.has_unsent and not with_others
            self._replicator.send_edits(confirm=is_enough)
            if not is_enough:
                self._replicator.compare_all()  # the others request what they lack, and confirm it

        try:
            deadline = self._now() + timeout
            await self._wait_for(write, deadline, "have the change", lambda: self._count_with(versions), ask)
            await self._wait_stored(write, deadline, versions)
        finally:
            self._replicator.send_soon()  # nothing was sent if no other node is needed, or if the caller was cancelled

    async def catch_up(self, level: Level, timeout: float) -> None:
        """Ask as many nodes as ``level`` requires which changes they have, and fetch the ones that this node lacks.

        Raises:
            NotEnoughNodesError: too few have replied, or this node has not received the changes in time.
        """
        deadline = self._now() + timeout
        versions: dict[int, VersionMap] = {}

        def ahead() -> set[int]:
            """The uids of the nodes whose replies to this read list changes that this node still lacks."""
            return {uid for uid, each in versions.items() if self._replica.lacks(each)}

        def has_all() -> bool:
            return ahead().isdisjoint(self._replicator.others)

        def request() -> None:
            for uid in ahead().intersection(self._replicator.others):
                self._replicator.request_missing(uid)  # does nothing after the first one

        while not versions or ahead():  # again if a node has left before it has sent its changes: others may have them
            versions = await self._read_versions(level, deadline)
            await self._wait_for(1, deadline, "", has_all, request)

    async def _read_versions(self, level: Level, deadline: float) -> dict[int, VersionMap]:
        """Ask the members which changes they have, until as many as ``level`` requires have replied.

        Returns their version vectors by uid, including that of this node.
        """

        def ask() -> None:
            self._replicator.send(
                protocol.ReadRequest(number), *(uid for uid in self._replicator.others if uid not in replies)
            )

        def count() -> int:
            return sum(uid in self._replicator.others for uid in replies) + self._replicator.is_caught_up

        with self._replicator.collect_replies() as (number, replies):
            await self._wait_for(level, deadline, "have replied", count, ask)
        stored = await self._wait_stored(level, deadline, {})
        return {**replies, **stored, self._runtime.uid: self._replica.versions}

    async def _wait_stored(self, level: Level, deadline: float, versions: VersionMap) -> dict[int, VersionMap]:
        """Request a commit of the shared values that includes all changes up to ``versions``, and wait for it.

        Only the levels "majority" and "all" need a commit. For any other ``level``, or without a store, it returns an empty
        dict immediately.

        Returns:
            The versions in the store, by the node that has written them.
        """
        storage = self._replicator.storage
        if storage is None or level not in ("majority", "all"):
            return {}

        def ask() -> None:
            self._replicator.request_commit(storage, number, versions)

        with self._replicator.collect_replies() as (number, replies):
            try:
                await self._wait_for(1, deadline, "", lambda: len(replies), ask)
            except NotEnoughNodesError:
                raise NotEnoughNodesError(f"the store is needed for {level!r}, and no node has reached it in time") from None
        return replies

    async def hand_over(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until a member that stays in the cluster has the values of this leaving node.

        Returns immediately if all other members are leaving or unreachable.
        """
        versions = {
            author: number for author, number in self._replica.versions.items() if author not in self._replicator.unused
        }

        def count() -> int:
            state = self._cluster.state
            staying = {member.uid for member in state.members if member.status < MemberStatus.LEAVING}
            staying -= {self._runtime.uid, *(member.uid for member in state.unreachable)}
            reports = [each.versions for uid, each in self._replicator.reported.items() if uid in staying]
            return sum(_includes(each, versions) for each in reports) if staying else 1

        if self._replicator.is_used and self._replicator.others:
            try:
                await self._wait_for(1, self._now() + timeout, "have all values", count, self._replicator.compare_all)
            except NotEnoughNodesError as error:
                self._runtime.log.warning("leaving, although no other node has all shared values: %s", error)
            except SystemClosedError:
                return

    async def _wait_for(
        self,
        level: Level,
        deadline: float,
        what: str,
        count: Callable[[], int],
        ask: Callable[[], object],
    ) -> None:
        """Wait until enough nodes have replied. Ask them again from time to time.

        Parameters:
            level: how many nodes are needed.
            deadline: end of the time limit.
            what: the words after the count in the timeout error, such as "have replied". If empty, the error says that this
                node has not received all values.
            count: returns the number of nodes that have replied so far.
            ask: asks the others.
        """

        def reached() -> bool:
            return bool(self._cluster.members) and count() >= self._needed(level)  # a node in no cluster is not a majority

        await checkpoint()
        with anyio.move_on_after(max(0.0, deadline - self._now())):
            while not reached():
                if self.is_closed or self._cluster.has_left:
                    raise SystemClosedError(f"{self._runtime.node_id} is in no cluster any more, and reaches no other node")
                ask()
                with anyio.move_on_after(CONFIRM_INTERVAL):
                    while not reached():
                        await self._replicator.waiters.park()
        if reached():
            return
        needed = self._needed(level)
        members = len(self._replicator.others) + 1
        if not self._cluster.members:
            raise NotEnoughNodesError(f"{self._runtime.node_id} is in no cluster at the moment; its log says why")
        if needed > members:
            raise NotEnoughNodesError(f"{needed} nodes are needed, and the cluster has only {members}")
        if not what:
            raise NotEnoughNodesError(f"{self._runtime.node_id} has not received all shared values in time")
        raise NotEnoughNodesError(f"{needed} of {members} nodes are needed, and only {count()} {what} in time")

    def _needed(self, level: Level) -> int:
        members = len(self._replicator.others) + 1
        return level if isinstance(level, int) else {"local": 1, "majority": members // 2 + 1, "all": members}[level]


def _includes(versions: VersionMap, others: VersionMap) -> bool:
    """Whether the version vector ``versions`` covers every change that the version vector ``others`` covers."""
    return all(versions.get(author, 0) >= number for author, number in others.items())
