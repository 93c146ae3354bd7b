"""Handles the requests of an `Inspector` for the whole cluster: asks the members for their parts, and joins them."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import anyio
from msgspec.structs import replace

from casty_trio._actors.metrics.reports import NodeReport
from casty_trio._base.error_text import readable
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._base.refs.address import ActorAddress, format_address
from casty_trio._monitoring import requests
from casty_trio._monitoring.dashboard_records import Forms, remember_form
from casty_trio._monitoring.inspector_results import (
    Activity,
    ClusterDetail,
    DeadLetterDetail,
    DeadLetters,
    EntityDetail,
    FailedMessages,
    History,
    MemberDetail,
    NetworkDetail,
    RunningEntities,
    RunningEntity,
    StoreDetail,
    Top,
    Tree,
)
from casty_trio._monitoring.member_parts import MemberPart, Parts, both
from casty_trio._monitoring.metric_history import Sample, join_samples
from casty_trio._monitoring.requests import Request
from casty_trio._monitoring.store_view import StoreView
from casty_trio._node.inspection.node_view import EntityPart, NodeView, RunningPart
from casty_trio.errors import AskError, AskTimeoutError, RequestRefusedError, StoreUnavailableError

if TYPE_CHECKING:
    from casty_trio._node.runtime.runtime import ClusterRuntime


PART_TIMEOUT: Final = 0.7
"""Seconds that a member has for its part of a reply."""

UNREACHABLE_TIMEOUT: Final = 0.1
"""Seconds that an unreachable member has for its part of a reply. This node may still reach it."""


LAST_MEMBER: Final = "no other member could take over from {}: start another node first"


class ClusterView:
    """Handles the queries and actions of an `Inspector` for the whole cluster, with the members and the store.

    Parameters:
        cluster: the services of the node.
        own: provides the part of this node.
        store: reads the store; None without one.
    """

    def __init__(self, cluster: ClusterRuntime, own: NodeView, store: StoreView | None) -> None:
        self._node = cluster.node
        self._runtime = cluster.node.runtime
        self._cluster = cluster.cluster
        self._life_cycle = cluster.life_cycle
        self._own = own
        self._store = store
        self._forms: Forms = {}

    async def query(self, request: requests.Query) -> object:  # noqa: C901 - one case for each query
        """Return the result of a query, such as `Top` for `GetTop`. Only the records of the dashboard change.

        Raises:
            RequestRefusedError: it names a node or a type that does not exist.
        """
        match request:
            case requests.GetCluster():
                return await self._members_in_detail()
            case requests.GetWorkers():
                return await self._other_workers(request)
            case requests.GetHistory():
                return await self._history(request)
            case requests.GetTop():
                return await self._top(request)
            case requests.GetEntity():
                return await self._entity(request)
            case requests.GetRunning():
                return await self._running(request)
            case requests.GetTree():
                return await self._tree(request)
            case requests.GetNetwork():
                return await self._network(request)
            case requests.GetDeadLetters():
                return await self._dead_letters(request)
            case requests.GetFailedMessages():
                return FailedMessages() if self._store is None else await self._store.failed_messages(request)
            case requests.GetStore():
                return await self._store_in_detail(request)
            case requests.CheckSession():
                return await (self._end_session(request) if request.ends else self._has_session_ended(request))
            case requests.RecordForm():
                return await self._record_form(request)

    async def act(self, request: requests.SingleAction, asker: str) -> None:
        """Carry out an operator's action on a stored message or a node.

        ``asker`` describes who has requested it, for the log.

        Raises:
            RequestRefusedError: it names something that does not exist, or removes the last member.
            AskError: the store or the drained member has not replied.
        """
        self._node.cluster_log.info("%s %s", asker, await self._carry_out(request, asker))

    async def _carry_out(self, request: requests.SingleAction, asker: str) -> str:
        match request:
            case requests.Resolve():
                if self._store is None:
                    raise RequestRefusedError(f"{self._runtime.node_id} has no store, so no stored message has failed")
                await self._store.resolve(request.number, retry=request.retry)
                return f"{'retries' if request.retry else 'discards'} the stored message {request.number}"
            case requests.Drain():
                await self._drain(request)
                return f"drains {request.node}"
            case requests.Down():
                self._down(request, asker)
                return f"declares {request.node} down"

    # --- Members ------------------------------------------------------------------------------------------------------

    @property
    def _members(self) -> list[Member]:
        """The members, sorted by their node ids; only this node while it is in no cluster."""
        is_member = self._runtime.uid in self._cluster.by_uid and self._life_cycle.ended is None
        return sorted(self._cluster.members, key=lambda each: each.node_id) if is_member else [self._cluster.self_node]

    def _named(self, node_id: str, uid: int = 0) -> list[Member]:
        """Return the members named ``node_id``. After a restart, there may be two, and a ``uid`` selects one."""
        found = [member for member in self._members if member.node_id == node_id]
        if not found:
            known = ", ".join(member.node_id for member in self._members)
            raise RequestRefusedError(f"{readable(node_id)} is not a member: these are {known}")
        if uid and not (found := [member for member in found if member.uid == uid]):
            raise RequestRefusedError(f"{node_id} has joined again as a new member, so nothing was done: check it first")
        return found

    async def gather[T](self, request: Request, part: type[T], members: Sequence[Member] | None = None) -> Parts[T]:
        """Send a request to members concurrently, by default to all, and collect their replies of the type ``part``."""
        members = self._members if members is None else members
        found: dict[Member, T] = {}

        async def add(member: Member) -> None:
            is_suspected = member in self._cluster.state.unreachable or member.status >= MemberStatus.DOWN
            try:
                found[member] = await self._part(
                    member, request, part, UNREACHABLE_TIMEOUT if is_suspected else PART_TIMEOUT
                )
            except AskError as error:
                self._node.cluster_log.debug("%s does not reply to an inspection: %s", member.node_id, error)

        async with anyio.create_task_group() as tasks:
            for member in sorted(members, key=lambda each: each.uid == self._runtime.uid):  # the others can start sooner
                tasks.start_soon(add, member)
        silent = tuple(member.node_id for member in members if member not in found)
        return Parts({member: found[member] for member in members if member in found}, silent)

    async def _part[T](self, member: Member, request: Request, part: type[T], timeout: float) -> T:
        if member.uid == self._runtime.uid:
            own: Any = await self._own.part(request)
            return own  # type: ignore[no-any-return] # the class of a part follows from its request
        address = ActorAddress(self._runtime.name, requests.PATH, member.host, member.port, member.uid)

        def create_message(slot: Any) -> requests.Inspect:
            slot.omit_from_metrics()  # an open dashboard must not change the share of failing asks
            return requests.ask_for(request, is_part=True)

        reply = await self._runtime.ask(self._node.peers.ref(address, dial=False), create_message, timeout)
        return requests.unpack(reply, part)

    async def _other_workers(self, request: requests.GetWorkers) -> list[NodeReport]:
        own = self._cluster.self_node
        # A member with this node's id is its previous start, whose series would be the same.
        neighbours = [each for each in self._members if each.host == own.host and each.node_id != own.node_id]
        parts = await self.gather(request, list[NodeReport], neighbours)
        return list({report.node_id: report for part in parts.of.values() for report in part}.values())

    async def _members_in_detail(self) -> ClusterDetail:
        members = self._members
        state = self._cluster.state
        parts = await self.gather(requests.GetCluster(), MemberPart, members)

        def in_detail(member: Member) -> MemberDetail:
            part = parts.of.get(member)
            is_leaving = part is not None and part.is_leaving  # it hands its shards over before its status changes
            return MemberDetail(
                member.node_id,
                format_address(member.host, member.port),
                str(max(member.status, MemberStatus.LEAVING) if is_leaving else member.status),
                member.roles,
                is_reachable=member not in state.unreachable,
                is_leader=member == state.leader,
                report=None if part is None else part.report,
                shards={} if part is None else part.shards,
                broken_links=() if part is None else part.broken_links,
                uid=member.uid,
            )

        # A member knows only the losses since its own start. The latest time of each node id comes last, and so is kept.
        lost = dict(sorted(each for part in parts.of.values() for each in part.lost.items()))
        return ClusterDetail(self._runtime.name, self._runtime.node_id, tuple(map(in_detail, members)), parts.silent, lost)

    async def _drain(self, request: requests.Drain) -> None:
        drained = self._named(request.node, request.uid)
        parts = await self.gather(requests.GetCluster(), MemberPart)
        if all(member in drained or part.is_leaving for member, part in parts.of.items()):
            raise RequestRefusedError(LAST_MEMBER.format(request.node))
        if not (await self.gather(request, type(None), drained)).of:
            raise AskTimeoutError(f"{request.node} does not reply: if it has died, declare it down")

    def _down(self, request: requests.Down, asker: str) -> None:
        downed = self._named(request.node, request.uid)
        if all(member in downed or member.status >= MemberStatus.DOWN for member in self._members):
            raise RequestRefusedError(LAST_MEMBER.format(request.node))
        self._cluster.down([member.uid for member in downed], f"requested by {asker}")

    # --- The sessions and forms of the dashboard ----------------------------------------------------------------------

    async def _end_session(self, request: requests.CheckSession) -> bool:
        await self.gather(request, bool)
        if self._store is not None:
            await self._store.write_logout(request.key)
        return True

    async def _has_session_ended(self, request: requests.CheckSession) -> bool:
        asked = self._members
        if self._store is not None:
            with suppress(StoreUnavailableError):
                if await self._store.has_session_ended(request):
                    return True
                asked = [self._cluster.self_node]  # the store lacks a logout that has happened during its outage
        return any((await self.gather(request, bool, asked)).of.values())

    async def _record_form(self, request: requests.RecordForm) -> requests.FormState:
        if self._store is not None:
            try:
                return await self._store.write_form(request.key, request.state)
            except StoreUnavailableError:
                if request.needs_store:
                    raise
        return remember_form(self._forms, request.key, request.state)

    # --- Actors -------------------------------------------------------------------------------------------------------

    async def _history(self, request: requests.GetHistory) -> History:
        parts = await self.gather(request, list[Sample])
        samples = {member.node_id: part for member, part in parts.of.items()}
        return join_samples(samples, self._runtime.env.wall_time(), parts.silent)

    async def _top(self, request: requests.GetTop) -> Top:
        parts = await self.gather(request, Top)

        def worst(lists: Iterable[Sequence[Activity]], measure: Callable[[Activity], float]) -> tuple[Activity, ...]:
            return tuple(heapq.nlargest(request.limit, (each for found in lists for each in found), key=measure))

        tops = parts.of.values()
        return Top(
            worst((top.busiest for top in tops), lambda each: each.rate),
            worst((top.queued for top in tops), lambda each: each.queued),
            worst((top.stuck for top in tops), lambda each: each.busy_for or 0.0),
            worst((top.failing for top in tops), lambda each: each.failures),
            worst((top.waiting for top in tops), lambda each: max((calls.age for calls in each.waiting), default=0.0)),
            parts.silent,
        )

    async def _entity(self, request: requests.GetEntity) -> EntityDetail:
        store = self._store
        stored = EntityDetail(request.type, request.id)
        if store is None or not request.type:
            parts = await self.gather(request, EntityPart)
        else:
            node_ids = {member.uid: member.node_id for member in self._members}
            parts, stored = await both(
                lambda: self.gather(request, EntityPart), lambda: store.entity(request.type, request.id, node_ids)
            )
        if stored.workflow is not None:
            return replace(stored, silent=parts.silent)

        best = max(parts.of.values(), key=lambda part: (part.rank, part.shard is not None), default=EntityPart(()))
        types = sorted({name for part in parts.of.values() for name in part.types})

        # A member that has not replied may run the actor. So a request is only refused if all members have replied.
        if not request.type:
            top_level, *below = request.id.split("/")
            # The path of an entity or a workflow is looked up again with its type, because it may have stored data.
            if top_level in types and len(below) == 1:
                return await self._entity(requests.GetEntity(top_level, unquote(below[0])))
            if best.activity is None and not parts.silent:
                raise RequestRefusedError(f"no member runs an actor at /{readable(request.id)}")
        elif best.shard is None and not parts.silent and stored == EntityDetail(request.type, request.id):
            if request.type in types:
                raise RequestRefusedError(f"there is no workflow {readable(request.type)}/{readable(request.id)}")
            raise _unknown_type(request.type, types)

        if best.state is not None:
            stored = replace(stored, state=best.state, revision=best.revision, state_revision=best.revision)
        live = {name: getattr(best, name) for name in ("shard", "node", "activity", "message", "stack", "mailbox")}
        return replace(stored, **live, silent=parts.silent)

    async def _running(self, request: requests.GetRunning) -> RunningEntities:
        parts = await self.gather(request, RunningPart)
        types = sorted({name for part in parts.of.values() for name in part.types})
        if request.type not in types and not parts.silent:
            raise _unknown_type(request.type, types)

        found = sorted((entity_id, member.node_id) for member, part in parts.of.items() for entity_id in part.ids)
        page = tuple(RunningEntity(*each) for each in found[: request.limit])
        after = page[-1].id if len(found) > len(page) else None
        return RunningEntities(page, after, parts.silent)

    async def _tree(self, request: requests.GetTree) -> Tree:
        node_id = request.node or self._runtime.node_id
        parts = await self.gather(request, Tree, self._named(node_id))
        return next(iter(parts.of.values()), Tree(node_id, silent=parts.silent))

    async def _network(self, request: requests.GetNetwork) -> NetworkDetail:
        node_id = request.node or self._runtime.node_id
        parts = await self.gather(request, NetworkDetail, self._named(node_id))
        return next(iter(parts.of.values()), NetworkDetail(node_id, silent=parts.silent))

    async def _dead_letters(self, request: requests.GetDeadLetters) -> DeadLetters:
        parts = await self.gather(request, list[DeadLetterDetail])
        letters = (each for part in parts.of.values() for each in part)
        return DeadLetters(tuple(heapq.nlargest(request.limit, letters, key=lambda each: each.at)), parts.silent)

    async def _store_in_detail(self, request: requests.GetStore) -> StoreDetail:
        if self._store is None:
            return StoreDetail()
        parts, contents = await both(lambda: self.gather(request, MemberPart), self._store.contents)
        reports = {member.node_id: part.report.store for member, part in parts.of.items() if part.report.store is not None}
        worst_first = sorted(reports.values(), key=lambda report: report.available)
        return replace(
            contents,
            unavailable_on=tuple(node_id for node_id, report in reports.items() if not report.available),
            last_error=next((report.last_error for report in worst_first if report.last_error), None),
            unstored=sum(report.unstored for report in worst_first),
            oldest_unstored=max((report.oldest_unstored for report in worst_first), default=0.0),
            silent=parts.silent,
        )


def _unknown_type(name: str, types: Sequence[str]) -> RequestRefusedError:
    known = ", ".join(types) or "none"
    return RequestRefusedError(f"no member has the sharded type {readable(name)}: the types are {known}")
