"""The view into a running cluster that nodes and clients share. The dashboard and the command line use it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar, get_args

from msgspec import UNSET, UnsetType

from casty_trio._base.interfaces.workflow_handle import WorkflowStatus
from casty_trio._base.refs.entity import is_entity_id
from casty_trio._base.validation import check_choice, check_count, check_flag, check_text, refuse
from casty_trio._node.monitoring import requests
from casty_trio._node.monitoring.inspector_results import (
    ClusterDetail,
    DeadLetters,
    EntityDetail,
    FailedMessages,
    History,
    NetworkDetail,
    QueueList,
    Resumed,
    ScheduleList,
    StoreDetail,
    Top,
    Tree,
    Triggered,
    Workflows,
)
from casty_trio._node.monitoring.requests import MAX_ROWS, Request, StepProblem
from casty_trio._stores.state_store import MAX_KEY_BYTES, is_storable
from casty_trio._workflows.queues.queue_options import check_limit
from casty_trio.errors import SettingsError

T = TypeVar("T")

LAST_NUMBER = 2**63 - 1


class Inspector:
    """Shows what happens in the whole cluster. Get it from ``system.inspector`` or ``client.inspector``.

    Each query returns within a second. Members that do not reply in time are named in ``silent``. A query
    starts no entity and changes nothing. The results are [frozen records](results.md).

    A client needs ``AccessSettings(client_inspect=...)`` on the nodes. For the methods that change something, such as
    `retry`, `pause_queue` and `drain`, it needs ``client_operate``. The node logs each of these calls.

    All methods raise:

    - `RequestRefusedError` if the client lacks the permission, or the request names something that does not exist;
    - another `AskError` if the contact of a client does not reply;
    - `SettingsError` if an argument is not valid;
    - `SystemClosedError` if the system or client is not running.

    Examples:
        >>> for activity in (await system.inspector.top()).stuck:
        ...     print(activity.name, activity.busy_for, activity.place)
    """

    def __init__(self, send: Callable[[Request], Awaitable[bytes]]) -> None:
        self._send = send

    async def cluster(self) -> ClusterDetail:
        """Return the members, each with its report and its shards."""
        return await self._ask(requests.GetCluster(), ClusterDetail)

    async def history(self) -> History:
        """Return the rates, latencies and failures of the last five minutes."""
        return await self._ask(requests.GetHistory(), History)

    async def top(self, limit: int = 10, *, type: str | None = None) -> Top:  # noqa: A002 - as in the records
        """Return the busiest, most queued, stuck and failing entities and actors.

        Parameters:
            limit: the length of each list, at most 100.
            type: only the entities of this sharded type.
        """
        check_count("limit", limit, 1, MAX_ROWS)
        if type is not None:
            check_text("type", type)
        return await self._ask(requests.GetTop(limit, type), Top)

    async def entity(self, type: str, id: str) -> EntityDetail:  # noqa: A002 - as in the records
        """Return the state and the current work of an entity, also while its handler hangs or the store is unavailable.

        It shows workflows, too: see `EntityDetail.workflow`.

        Parameters:
            type: the name of its sharded type.
            id: its id.
        """
        _check_entity(type, id)
        return await self._ask(requests.GetEntity(type, id), EntityDetail)

    async def tree(self, node: str | None = None) -> Tree:
        """Return the tree of the actors on the member whose node id is ``node``.

        By default, a node returns its own tree, and a client returns the tree of its contact.
        """
        if node is not None:
            check_text("node", node)
        return await self._ask(requests.GetTree(node), Tree)

    async def network(self, node: str | None = None) -> NetworkDetail:
        """Return the counters of connections, gossip and failure detection on the member whose node id is ``node``.

        By default, a node returns its own counters, and a client returns those of its contact.
        """
        if node is not None:
            check_text("node", node)
        return await self._ask(requests.GetNetwork(node), NetworkDetail)

    async def dead_letters(self, limit: int = 100) -> DeadLetters:
        """Return the latest dead letters, at most 100."""
        check_count("limit", limit, 1, MAX_ROWS)
        return await self._ask(requests.GetDeadLetters(limit), DeadLetters)

    async def retrying(self, limit: int = 100, *, after: int = 0) -> FailedMessages:
        """Return the stored messages and timers that have failed, and wait for their next attempt.

        Parameters:
            limit: the length of the page, at most 100.
            after: the number of the last message on the page before.
        """
        return await self._failed_messages(limit, after, set_aside=False)

    async def set_aside(self, limit: int = 100, *, after: int = 0) -> FailedMessages:
        """Return the stored messages that were set aside.

        Parameters:
            limit: the length of the page, at most 100.
            after: the number of the last message on the page before.
        """
        return await self._failed_messages(limit, after, set_aside=True)

    async def _failed_messages(self, limit: int, after: int, *, set_aside: bool) -> FailedMessages:
        check_count("limit", limit, 1, MAX_ROWS)
        check_count("after", after, 0, LAST_NUMBER)
        return await self._ask(requests.GetFailedMessages(set_aside, after, limit), FailedMessages)

    async def store(self) -> StoreDetail:
        """Return the location, the health and the contents of the store."""
        return await self._ask(requests.GetStore(), StoreDetail)

    async def workflows(
        self,
        type: str,  # noqa: A002 - as in the records
        *,
        status: WorkflowStatus | None = None,
        problem: StepProblem | None = None,
        after: str = "",
        limit: int = 100,
    ) -> Workflows:
        """Return a page of the workflows of a type, in the order of their ids.

        Parameters:
            type: the name of the type.
            status: only those with this status.
            problem: only those with a step that has been ``"failing"`` for ten minutes, or whose thread is ``"hung"``.
            after: `Workflows.after` of the page before.
            limit: the length of the page, at most 100.
        """
        check_text("type", type)
        if status is not None:
            check_choice("status", status, get_args(WorkflowStatus))
        if problem is not None:
            check_choice("problem", problem, get_args(StepProblem))
        if after != "":
            _check_id("after", after)
        check_count("limit", limit, 1, MAX_ROWS)
        return await self._ask(requests.GetWorkflows(type, status, after, limit, problem), Workflows)

    async def resume(self, type: str, id: str, *, force: bool = False, accept_stored: bool = False) -> None:  # noqa: A002 - as in the records
        """Continue a paused workflow, as `WorkflowHandle.resume` does. One that has ended is refused."""
        _check_entity(type, id)
        check_flag("force", force)
        check_flag("accept_stored", accept_stored)
        await self._send(requests.Resume(type, id, force, accept_stored))

    async def resume_all(
        self,
        type: str,  # noqa: A002 - as in the records
        *,
        reason: str = "",
        force: bool = False,
        accept_stored: bool = False,
        after: str = "",
    ) -> Resumed:
        """Resume the paused workflows of a type, 20 at a time, in the order of their ids.

        It stops early once 100 workflows have not confirmed their resume; `Resumed.unconfirmed` lists them. It is safe to
        call it again after an error.

        Parameters:
            type: the name of the type.
            reason: only those whose `WorkflowRow.reason` contains this string.
            force: see `WorkflowHandle.resume`.
            accept_stored: see `WorkflowHandle.resume`.
            after: only those with a greater id, such as `Resumed.after`.

        Examples:
            >>> resumed = await system.inspector.resume_all("Checkout", reason="ConnectionError")
            >>> resumed.count, resumed.unconfirmed
            (212, {})
        """
        check_text("type", type)
        check_flag("force", force)
        check_flag("accept_stored", accept_stored)
        for name, text in (("reason", reason), ("after", after)):
            if text != "":
                _check_id(name, text)
        total = Resumed(after=after)
        while total.after is not None and len(total.unconfirmed) < MAX_ROWS:
            page = await self._ask(requests.ResumePage(type, reason, force, total.after, accept_stored), Resumed)
            total = Resumed(total.count + page.count, total.unconfirmed | page.unconfirmed, page.after)
        return total

    async def cancel(self, type: str, id: str, *, force: bool = False) -> None:  # noqa: A002 - as in the records
        """Cancel a workflow, as `WorkflowHandle.cancel` does. One that has ended is refused."""
        _check_entity(type, id)
        check_flag("force", force)
        await self._send(requests.Cancel(type, id, force))

    async def queues(self) -> QueueList:
        """Return the queues of workflows, with their limits and their lengths."""
        return await self._ask(requests.GetQueues(), QueueList)

    async def pause_queue(self, name: str) -> None:
        """Let a queue admit no further workflows, as `Queues.pause` does. An unknown queue is refused."""
        check_text("name", name)
        await self._send(requests.ControlQueue(name, "pause"))

    async def resume_queue(self, name: str) -> None:
        """Let a paused queue admit workflows again, as `Queues.resume` does."""
        check_text("name", name)
        await self._send(requests.ControlQueue(name, "resume"))

    async def set_queue_limits(
        self, name: str, *, limit: int | UnsetType | None = UNSET, limit_per_key: int | UnsetType | None = UNSET
    ) -> None:
        """Change the limits of a queue, as `Queues.set_limits` does. None is unlimited. An omitted limit is unchanged."""
        check_text("name", name)
        if limit is UNSET and limit_per_key is UNSET:
            raise SettingsError("no limit is given: name limit, limit_per_key or both")
        for parameter, value in (("limit", limit), ("limit_per_key", limit_per_key)):
            if value is not UNSET:
                check_limit(parameter, value)
        await self._send(requests.ControlQueue(name, "set_limits", limit, limit_per_key))

    async def reset_queue_limits(self, name: str) -> None:
        """Give a queue its declared limits again, as `Queues.reset_limits` does."""
        check_text("name", name)
        await self._send(requests.ControlQueue(name, "reset_limits"))

    async def delete_queue(self, name: str) -> None:
        """Remove a queue from the lists and the metrics, and forget its pause and its changed limits.

        It is refused while a served class declares the queue, or while that has unfinished workflows.
        """
        _check_id("name", name)
        await self._send(requests.DeleteQueue(name))

    async def schedules(self, *, prefix: str = "", after: str = "", limit: int = 100) -> ScheduleList:
        """Return a page of the schedules, in the order of their names.

        Parameters:
            prefix: only those whose names start with this string.
            after: `ScheduleList.after` of the page before.
            limit: the length of the page, at most 100.
        """
        for name, text in (("prefix", prefix), ("after", after)):
            if text != "":
                _check_id(name, text)
        check_count("limit", limit, 1, MAX_ROWS)
        return await self._ask(requests.GetSchedules(prefix, after, limit), ScheduleList)

    async def pause_schedule(self, name: str) -> None:
        """Let a schedule start no further workflows, as `Schedules.pause` does. An unknown schedule is refused."""
        _check_id("name", name)
        await self._send(requests.ControlSchedule(name, "pause"))

    async def resume_schedule(self, name: str) -> None:
        """Continue a paused schedule, as `Schedules.resume` does."""
        _check_id("name", name)
        await self._send(requests.ControlSchedule(name, "resume"))

    async def trigger_schedule(self, name: str) -> Triggered:
        """Start a workflow of a schedule now, as `Schedules.trigger` does."""
        _check_id("name", name)
        return await self._ask(requests.TriggerSchedule(name), Triggered)

    async def delete_schedule(self, name: str) -> None:
        """Delete a schedule, as `Schedules.delete` does. One that a class declares is refused."""
        _check_id("name", name)
        await self._send(requests.ControlSchedule(name, "delete"))

    async def retry(self, number: int) -> None:
        """Try a message again now that has failed or was set aside. ``number`` is that of its `MessageDetail`."""
        check_count("number", number, 0, LAST_NUMBER)
        await self._send(requests.Resolve(number, retry=True))

    async def discard(self, number: int) -> None:
        """Delete a message that has failed or was set aside. ``number`` is `MessageDetail.number`.

        If the receiving entity has already loaded the message for a retry, it may still handle it.
        """
        check_count("number", number, 0, LAST_NUMBER)
        await self._send(requests.Resolve(number, retry=False))

    async def drain(self, node: str) -> None:
        """Let the member whose node id is ``node`` hand over its shards, singletons and clients, and leave the cluster.

        The call returns when the member starts to leave. As after `ClusteredActorSystem.leave`, its process keeps running,
        and never joins again. Stop the process when it is no longer a member. Draining the last member is refused.
        """
        check_text("node", node)
        await self._send(requests.Drain(node))

    async def down(self, node: str) -> None:
        """Declare the member whose node id is ``node`` down, as `ClusteredActorSystem.down` does. It may be unreachable."""
        check_text("node", node)
        await self._send(requests.Down(node))

    async def _ask(self, request: Request, result: type[T]) -> T:
        return requests.unpack(await self._send(request), result)


def _check_id(what: str, value: str) -> None:
    """Raise if ``value``, a workflow id or a schedule name, is empty or cannot be stored. ``what`` names it in the error."""
    if not (isinstance(value, str) and value and is_storable(value)):
        refuse(what, value, f"a string of 1 to {MAX_KEY_BYTES} bytes without NUL characters")


def _check_entity(type_name: str, entity_id: str) -> None:
    check_text("type", type_name)
    if not is_entity_id(entity_id):
        refuse("id", entity_id, "a string that is not empty")
