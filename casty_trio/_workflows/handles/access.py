"""The methods with which nodes, clients and their actors reach workflows."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator
from typing import Any, Self, TypeVar, get_args, overload

from anyio.lowlevel import checkpoint
from msgspec.structs import replace

from casty_trio._base.interfaces.workflow_handle import WorkflowHandle, WorkflowInfo, WorkflowShape, WorkflowStatus
from casty_trio._base.validation import check_choice
from casty_trio._durable.entities.access import EntityAccess
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.find import FoundEntities, check_id_range
from casty_trio._stores.runs.records import QueueLimits, RunQuery
from casty_trio._workflows.handles.handle import RunHandle
from casty_trio._workflows.handles.queues import Queues
from casty_trio._workflows.handles.requests import FindRuns, RunGateway
from casty_trio._workflows.workflow import Workflow, is_workflow, options_of
from casty_trio.errors import UsageError

A = TypeVar("A")
R = TypeVar("R")
S = TypeVar("S")


class WorkflowAccess(EntityAccess):
    """The methods of `ClusteredActorSystem` and `ClusterClient` for entities and workflows."""

    __slots__ = ()

    @property
    @abstractmethod
    def _runs(self) -> RunGateway: ...

    @property
    def _declared_queues(self) -> dict[str, QueueLimits]:
        return {}

    def workflow(self, cls: type[WorkflowShape[A, R]], id: str, /, *, timeout: float | None = None) -> WorkflowHandle[A, R]:  # noqa: A002 - the usual name
        """Return the handle of a workflow on any node. This sends nothing, and the workflow need not exist.

        Parameters:
            cls: the class that a node serves.
            id: the id of the workflow: a string of 1 to 1 000 bytes.
            timeout: seconds for which each method but ``result`` waits; 35 by default.

        Raises:
            UsageError: the class cannot be served, or the id cannot be stored.
            SettingsError: an argument has the wrong type.

        Examples:
            >>> checkout = system.workflow(Checkout, "order-17")
            >>> await checkout.start(order)
            >>> await checkout.result()
        """
        return RunHandle(self._entities, self._runs, cls, id, timeout)

    @property
    def queues(self) -> Queues:
        """Shows, pauses and changes the queues of the cluster."""
        return Queues(self._runs, lambda cls: options_of(cls).queue, self._declared_queues)

    @overload
    def find(
        self, cls: type[Entity[S]], /, *, prefix: str = "", after: str = "", **fields: object
    ) -> AsyncIterator[tuple[str, S]]: ...
    @overload
    def find(
        self, cls: type[Workflow[Any, Any]], /, *, prefix: str = "", after: str = "", **fields: object
    ) -> AsyncIterator[tuple[str, WorkflowInfo]]: ...
    def find(self, cls: Any, /, *, prefix: str = "", after: str = "", **fields: object) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the ids and states of the entities of a class, in the order of the ids. This starts no entity.

        The result contains each change that was confirmed before the iteration. It lacks entities that have never stored
        a change. For a workflow class, it has a `WorkflowInfo` in place of each state, and searches by ``status=``.
        The iterator reads up to 100 states at a time, and you can leave it at any point.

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
        """
        if not is_workflow(cls):
            return FoundEntities[Any](self._entities, cls, prefix, after, fields)
        for name in fields.keys() - {"status"}:
            raise UsageError(f"find({cls.__name__}, ...) searches workflows by status= and prefix=, and not by {name}=")
        check_id_range(prefix, after)
        statuses: tuple[Any, ...] = tuple(fields.values())
        for status in statuses:
            check_choice("status", status, get_args(WorkflowStatus))
        return _FoundWorkflows(self._runs, RunQuery(options_of(cls).name, statuses, prefix=prefix, after=after))


class _FoundWorkflows(AsyncIterator[tuple[str, WorkflowInfo]]):
    def __init__(self, runs: RunGateway, query: RunQuery) -> None:
        self._runs = runs
        self._query: RunQuery | None = query  # of the next page
        self._page = deque[tuple[str, WorkflowInfo]]()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[str, WorkflowInfo]:
        await checkpoint()
        while not self._page:
            if (query := self._query) is None:
                raise StopAsyncIteration
            found = (await self._runs.request(FindRuns(query))).found
            if self._query is query:  # otherwise, another task has got this page meanwhile
                self._page.extend(found)
                self._query = replace(query, after=found[-1][0]) if found else None
        return self._page.popleft()
