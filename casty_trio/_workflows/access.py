"""The methods with which nodes, clients and their actors reach workflows. `HandleFactory` does the work."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Unpack, overload

from msgspec import UNSET, UnsetType

from casty_trio._actors.objects.actor import Actor
from casty_trio._base.interfaces.workflow_handle import (
    JobArguments,
    JobShape,
    JobStarter,
    StartItem,
    StartKeywords,
    WorkflowHandle,
    WorkflowOrJob,
    is_workflow,
)
from casty_trio._durable.entities.access import EntityAccess
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.find import FoundEntities

if TYPE_CHECKING:
    from casty_trio._workflows.handle_factory import HandleFactory
    from casty_trio._workflows.handles.queues import Queues
    from casty_trio._workflows.handles.search import FoundWorkflows
    from casty_trio._workflows.schedules.access import Schedules


class WorkflowAccess(EntityAccess):
    """The methods of `ClusteredActorSystem` and `ClusterClient` for entities and workflows."""

    __slots__ = ()

    @property
    @abstractmethod
    def _workflows(self) -> HandleFactory:
        """Its first use may import the rest of this folder."""

    def job[**P, R](
        self,
        job: JobShape[P, JobArguments, R],
        /,
        *,
        id: str | None = None,  # noqa: A002 - the usual name
        **options: Unpack[StartKeywords],
    ) -> JobStarter[P, R]:
        """Prepare starts of a job. This sends nothing. ``workflow(job, id)`` returns the handle of an earlier one.

        Parameters:
            job: a function with `casty_trio.job`.
            id: the id of the job. By default, each start gets a new one, and these sort by time.
            options: ``key``, ``priority``, ``delay`` and the other keywords of `WorkflowHandle.start`.

        Raises:
            SettingsError: the function is not a job.

        Examples:
            >>> handle = await system.job(send_invoice, key="acme").start(17, language="de")
            >>> await handle.result()
        """
        return self._workflows.job(self.workflow, job, id, options)

    def workflow[A, R](
        self,
        cls: WorkflowOrJob[A, R],
        id: str,  # noqa: A002 - the usual name
        /,
        *,
        call_timeout: float | timedelta | None = None,
    ) -> WorkflowHandle[A, R]:
        """Return the handle of a workflow on any node. This sends nothing, and the workflow need not exist.

        Parameters:
            cls: the class that a node serves.
            id: the id of the workflow: a string of 1 to 1 000 bytes.
            call_timeout: seconds for which each method but ``result`` waits; 35 by default.

        Raises:
            UsageError: the class cannot be served, or the id cannot be stored.
            SettingsError: an argument has the wrong type.

        Examples:
            >>> checkout = system.workflow(Checkout, "order-17")
            >>> await checkout.start(order)
            >>> await checkout.result()
        """
        return self._workflows.handle(cls, id, call_timeout)

    async def start_workflows[A](
        self, cls: WorkflowOrJob[A, Any], items: Iterable[StartItem[A]], /, **options: Unpack[StartKeywords]
    ) -> list[bool]:
        """Start up to 10 000 workflows with 3 MiB in one transaction, in their order. If an item is wrong, none starts.

        The ids make it safe to repeat the call, unless it has ``reuse_id``. The next attempt of a method may
        repeat it even then. A workflow can call it only in a step.

        Parameters:
            cls: the class that a node serves.
            items: pairs of an id and an argument. A third value is a dict of options for this item only.
            options: the keywords of `WorkflowHandle.start`, for all items.

        Returns:
            The result of `WorkflowHandle.start` for each item.

        Raises:
            UsageError: an item is wrong, or exceeds a limit. The error message has its index.
            AskError: there is no reply for 35 seconds. The store has all of the starts or none.

        Examples:
            >>> await system.start_workflows(Checkout, [(order.id, order, {"key": order.tenant}) for order in orders])
            [True, True, False]
        """
        return await self._workflows.start_all(cls, items, options)

    @property
    def queues(self) -> Queues:
        """Shows, pauses and changes the queues of the cluster."""
        return self._workflows.queues()

    @overload
    def find[S](
        self, cls: type[Entity[S]], /, *, prefix: str = "", after: str = "", **fields: object
    ) -> AsyncIterator[tuple[str, S]]: ...
    @overload
    def find(self, cls: type[Actor], /, *, prefix: str = "", after: str = "") -> AsyncIterator[tuple[str, Any]]: ...
    @overload
    def find(
        self,
        cls: WorkflowOrJob[Any, Any] | None = None,
        /,
        *,
        prefix: str | UnsetType = UNSET,
        after: str = "",
        **fields: object,
    ) -> FoundWorkflows: ...
    def find(
        self, cls: Any = None, /, *, prefix: str | UnsetType = UNSET, after: str = "", **fields: object
    ) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the ids and states of the entities of a class, in the order of the ids. This starts no entity.

        The result contains each change that was confirmed before the iteration. It lacks entities that have never stored
        a change. The iterator reads up to 100 states at a time, and you can leave it at any point.

        For a sharded `Actor` class, it yields the ids and the last saved `kept` values, and takes no ``fields``.

        For a workflow class, the result is `FoundWorkflows`, which lists the filters. Without a class, it has the workflows
        of all types, the newest first.

        Parameters:
            cls: the class that a node serves.
            prefix: only entities whose id starts with this string.
            after: only entities with a greater id, for example the last one of the previous page of a list.
            fields: only entities whose state has all these values. Each name has to be in ``index=`` of the class.

        Raises:
            UsageError: a field is not indexed, or a value has the wrong type.
            IndexNotReadyError: from the iterator, if a field is new in ``index=``, and is still being added to old states.
            DecodeError: from the iterator, if a state cannot be read. For one of a newer program, `StateVersionError`.
            AskError: from the iterator, if no node serves the entity type, or there is no reply for about 30 seconds.

        Examples:
            >>> async for order_id, state in system.find(Order, prefix="acme/", status="open"):
            ...     print(order_id, state.total)
            >>> await system.find(status="failed", key="acme").retry()
            3
        """
        if cls is None or is_workflow(cls):
            return self._workflows.find(cls, prefix, after, fields)
        return FoundEntities[Any](self._entities, cls, "" if prefix is UNSET else prefix, after, fields)


class ScheduleAccess(WorkflowAccess):
    """The methods of `ClusteredActorSystem` and `ClusterClient` for entities, workflows and schedules."""

    __slots__ = ()

    @property
    def schedules(self) -> Schedules:
        """Sets, lists, pauses, triggers and deletes the schedules of the cluster."""
        return self._workflows.schedules()
