"""`Queues`, the value of ``system.queues``."""

from __future__ import annotations

import builtins
from collections.abc import Callable
from types import EllipsisType
from typing import Any

from casty_trio._base.interfaces.workflow_handle import WorkflowShape
from casty_trio._durable.entities.find import FoundEntities
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.proxy import new_proxy
from casty_trio._workflows.queues.queue_entity import QueueEntity
from casty_trio._workflows.queues.queue_options import Queue, QueueInfo, check_limit, check_stored_text
from casty_trio._workflows.queues.records import Limits, QueueState
from casty_trio.errors import UsageError


class Queues:
    """Shows and changes the queues of a cluster while it runs. The changes are stored.

    The parameter ``queue`` is the name of a queue, or a workflow class that has one. The methods raise an
    `UnknownQueueError` if there is no such queue, and an `AskError` if no node replies.

    Examples:
        >>> await client.queues.set_limits(Document, limit=10)
        >>> (await client.queues.info(Document)).queued
        1990
    """

    __slots__ = ("_gateway", "_queue_of")

    def __init__(self, gateway: EntityGateway, queue_of: Callable[[Any], Queue | None]) -> None:
        self._gateway = gateway
        self._queue_of = queue_of

    async def info(self, queue: str | type[WorkflowShape[Any, Any]], /) -> QueueInfo:
        """Return the limits of a queue, and the numbers of its workflows."""
        host, default = self._host(queue)
        return await host.info(default)

    async def list(self) -> builtins.list[QueueInfo]:
        """Return all queues that have been used, in the order of their names."""
        return [state.info(name) async for name, state in FoundEntities[QueueState](self._gateway, QueueEntity, "", "", {})]

    async def pause(self, queue: str | type[WorkflowShape[Any, Any]], /) -> None:
        """Admit no workflows until `resume`. Those that have a place continue, and starts are still accepted."""
        host, default = self._host(queue)
        await host.set_paused(True, default)

    async def resume(self, queue: str | type[WorkflowShape[Any, Any]], /) -> None:
        """Admit workflows again, after `pause`."""
        host, default = self._host(queue)
        await host.set_paused(False, default)

    async def set_limits(
        self,
        queue: str | type[WorkflowShape[Any, Any]],
        /,
        *,
        limit: int | EllipsisType | None = ...,
        limit_per_key: int | EllipsisType | None = ...,
    ) -> None:
        """Override the limits that the workflow class declares for its queue.

        The new limits last until `reset_limits`, also across deploys. A lower limit stops no running workflow.

        Parameters:
            queue: the queue.
            limit: see `Queue`. None is no limit. If it is left out, it stays as it is.
            limit_per_key: the same, for each key.

        Raises:
            SettingsError: a limit is less than 1.
            UsageError: no limit is given.
        """
        given = {"limit": limit, "limit_per_key": limit_per_key}
        limits = {name: value for name, value in given.items() if not isinstance(value, EllipsisType)}
        if not limits:
            raise UsageError("set_limits needs limit= or limit_per_key=; reset_limits returns to those of the class")
        for name, value in limits.items():
            check_limit(name, value)
        host, default = self._host(queue)
        await host.override(limits, default)

    async def reset_limits(self, queue: str | type[WorkflowShape[Any, Any]], /) -> None:
        """Return to the limits of the class, after `set_limits`."""
        host, default = self._host(queue)
        await host.override(None, default)

    def _host(self, queue: str | type[WorkflowShape[Any, Any]]) -> tuple[QueueEntity, Limits | None]:
        if isinstance(queue, str):
            check_stored_text("the name of a queue", queue)
            return new_proxy(self._gateway, QueueEntity, queue, None, None), None
        if (declared := self._queue_of(queue)) is None or declared.name is None:
            raise UsageError(f"{queue.__name__} has no queue: add queue=Queue(limit=...) to the keywords of its class")
        return new_proxy(self._gateway, QueueEntity, declared.name, None, None), Limits.of(declared)
