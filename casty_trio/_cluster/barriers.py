"""Barriers: `ClusteredActorSystem.barrier` waits until ``n`` parties have arrived, on any nodes.

A barrier has no messages of its own. It uses the replicated registry of the topics, which repairs lost messages, and drops
the entries of removed members. The *coordinator* is the oldest member.

1. The node of a party adds an entry for it.
2. When ``n`` parties wait, the coordinator adds a *release* for each of them.
3. The node of the party lets it continue, and removes its entry.
4. The coordinator removes the release.

| Entry | Path | Incarnation | Group |
| --- | --- | --- | --- |
| party | name of the barrier, a slash, and ``n`` | number of the party on its node | empty |
| release | the path of the round; with another ``n``, the party is refused | number of the party | uid of its node |

All nodes remember the releases that they have seen. If the coordinator ends, the next one adds those that are still needed.
"""

import math
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager
from typing import Final

import anyio
import msgspec
from anyio.lowlevel import checkpoint, checkpoint_if_cancelled

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.interfaces.member import MemberStatus
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.receptionist.registry import RegistryEntry
from casty_trio._cluster.receptionist.replication import RegistryService
from casty_trio.errors import SettingsError, SystemClosedError, UsageError, WaitTimeoutError

BARRIERS: Final = "$barriers"
"""The key in the topic registry under which nodes announce their waiting `barrier` calls, and which calls may continue."""

type PartyId = tuple[str, int]
"""Identifies one `barrier` call: the uid of its node, and the number of the call on that node."""


class BarrierCall(msgspec.Struct, eq=False):
    """A call of `ClusteredActorSystem.barrier` on this node. ``error`` is None if all parties have arrived."""

    ended: anyio.Event
    error: Exception | None = None

    def end(self, error: Exception | None) -> None:
        self.error = error
        self.ended.set()


class BarrierService:
    """Implements `ClusteredActorSystem.barrier` on one node. Each waiting call, a *party*, is a replicated registry entry.

    Attributes:
        releases: the registry entries with which this node, as the oldest member, tells parties to continue.
    """

    def __init__(self, cluster: ClusterService, registry: RegistryService) -> None:
        self._cluster = cluster
        self._registry = registry
        self._nursery = ServiceNursery(cluster.runtime.name)
        self._changed = anyio.Event()
        self._calls: dict[RegistryEntry, BarrierCall] = {}  # by the entry of the party
        self._waiting: dict[PartyId, str] = {}  # the paths of all parties, in the order in which this node has seen them
        self._newest: dict[str, int] = {}  # the highest number of a party that was seen, by the uid of its node
        self._released: dict[PartyId, str] = {}  # the paths of releases, for parties that wait or were not seen yet
        self.releases: dict[PartyId, RegistryEntry] = {}

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Serve the barriers. At the end of the block, all waiting calls fail."""
        async with self._nursery.open():
            self._nursery.start_soon(self._run, "barriers")
            try:
                yield
            finally:
                self.close(SystemClosedError(f"{self._cluster.runtime.node_id} has stopped: nobody comes to its barriers"))

    async def _run(self) -> None:
        """Release waiting parties after each change of the parties or members. Simultaneous changes are handled together."""
        while True:
            await self._changed.wait()
            while self._cluster.is_unconfirmed():  # other nodes may have removed this one, and count without it
                await self._cluster.wait_confirmed()
            self._changed = anyio.Event()
            self._review()
            await checkpoint()  # send the releases first: after its barrier, a program may block or crash
            self._continue_released()

    def changed(self, keys: Collection[str] = (BARRIERS,)) -> None:
        """Wake the task that checks whether waiting calls may continue, after a change of the members or the registry.

        ``keys`` are the registry keys that have changed. Nothing happens unless the key of the barriers is among them.
        """
        if BARRIERS in keys:
            remote = self._registry.state.remote_entries(BARRIERS)  # read now: releases may be gone before the next review
            self._released |= {(entry.group, entry.incarnation): entry.path for _, entry in remote if entry.group}
            self._changed.set()

    async def wait(self, barrier: str, n: int, timeout: float) -> None:
        """Wait until ``n`` parties have arrived; see `ClusteredActorSystem.barrier`."""
        await checkpoint_if_cancelled()
        entry = RegistryEntry(BARRIERS, f"{barrier}/{n}", self._cluster.runtime.next_incarnation())
        self._registry.add(entry)
        call = self._calls[entry] = BarrierCall(anyio.Event())
        self._changed.set()
        try:
            with anyio.move_on_after(timeout):
                await call.ended.wait()
        finally:
            self._calls.pop(entry, None)
            self._registry.remove(entry)
            self._changed.set()
        if not call.ended.is_set():
            raise WaitTimeoutError(f"{n} parties have not come to {barrier!r} in {timeout:g} s")
        if call.error is not None:
            raise call.error

    def close(self, error: Exception) -> None:
        """Fail all waiting calls."""
        calls, self._calls = self._calls, {}
        for call in calls.values():
            call.end(type(error)(*error.args))  # a copy for each caller, because raising an exception changes its traceback

    def _review(self) -> None:
        """Read from the registry which `barrier` calls wait. The oldest member also releases each group of ``n`` calls."""
        self._update_parties()
        if self._is_coordinator():
            self._release_rounds()
            self._add_releases()
        self._registry.state.flush()

    def _continue_released(self) -> None:
        """Wake the `barrier` calls of this node that the oldest member has released, or refused for a different ``n``."""
        own_uid = str(self._cluster.runtime.uid)
        for entry, call in self._calls.items():
            path = self._released.get((own_uid, entry.incarnation))
            if path is not None:
                call.end(None if path == entry.path else _refusal(entry.path, path))

    def _update_parties(self) -> None:
        """Read from the registry which `barrier` calls wait on any node, and drop the records of calls that have ended."""
        own_uid = str(self._cluster.runtime.uid)
        waiting = {(own_uid, entry.incarnation): entry.path for entry in self._calls}
        remote = self._registry.state.remote_entries(BARRIERS)
        waiting |= {(str(uid), entry.incarnation): entry.path for uid, entry in remote if not entry.group}
        # Known parties keep their places, because rounds are filled in the order of arrival.
        self._waiting = {party: path for party, path in self._waiting.items() if party in waiting} | waiting

        newest = dict.fromkeys(map(str, self._registry.members), 0)
        for uid, number in (*self._newest.items(), *waiting):
            if uid in newest:
                newest[uid] = max(number, newest[uid])
        self._newest = newest

        # A release and its party may come from different nodes, in any order. So a release is also kept if its party is
        # newer than all that were seen from that member.
        self._released = {
            (uid, number): path
            for (uid, number), path in self._released.items()
            if (uid, number) in waiting or number > newest.get(uid, math.inf)
        }

        for party in [party for party in self.releases if party not in waiting]:
            self._registry.remove(self.releases.pop(party))

    # --- Coordinator --------------------------------------------------------------------------------------------------

    def _is_coordinator(self) -> bool:
        """Whether this node decides when `barrier` calls may continue.

        That is the task of the oldest member that is up. If no member is up, it is the task of the oldest leaving member.
        """
        cluster = self._cluster
        candidates = [member for member in cluster.members if member.up_number and member.status < MemberStatus.EXITING]
        oldest = min(candidates, key=lambda member: (member.status, member.age), default=None)
        return oldest == cluster.self_node and not cluster.gossip.ended

    def _release_rounds(self) -> None:
        """Mark waiting calls as released, in groups of the size ``n`` that they have passed to `barrier`.

        A call whose ``n`` differs from that of the first waiting call is marked as refused.
        """
        unreachable = {str(member.uid) for member in self._cluster.state.unreachable}
        rounds: dict[str, list[PartyId]] = {}  # the parties that have arrived, by the name of the barrier
        for party, path in self._waiting.items():
            if party in self._released or party[0] in unreachable:
                continue
            arrived = rounds.setdefault(path.partition("/")[0], [])
            expected = self._waiting[arrived[0]] if arrived else path
            if path != expected:
                self._released[party] = expected
                continue
            arrived.append(party)
            if path.endswith(f"/{len(arrived)}"):
                self._released |= dict.fromkeys(arrived, path)
                arrived.clear()

    def _add_releases(self) -> None:
        """Add a registry entry for each released `barrier` call. The entry tells the call's node that it may continue."""
        # This includes calls that a previous coordinator has released, because its entries have disappeared with it.
        try:
            for party, path in self._released.items():
                if party in self._waiting and party not in self.releases:
                    uid, number = party
                    entry = RegistryEntry(BARRIERS, path, number, uid)
                    self._registry.add(entry)
                    self.releases[party] = entry
        except UsageError as error:  # the next call adds the others, when those that were added have been removed
            if not self.releases:
                self._cluster.node.throttled_log.warning(("barriers",), "no party can continue after its barrier: %s", error)


def _refusal(path: str, expected: str) -> SettingsError:
    """The error for a `barrier` call whose ``n`` differs from that of the calls that already wait.

    ``path`` describes the refused call, and ``expected`` the waiting calls. Both have the form ``"<barrier>/<n>"``.
    """
    name, n = path.split("/")
    _, others = expected.split("/")
    return SettingsError(f"others wait at {name!r} for {others} parties, not for {n}")
