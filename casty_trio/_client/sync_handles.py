"""The blocking handles of jobs, workflows, queues and schedules, which a `SyncClient` returns."""

import builtins
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from itertools import islice
from operator import itemgetter
from types import EllipsisType
from typing import Any, Generic, ParamSpec, TypeVar, Unpack, overload

import anyio

from casty_trio._base.interfaces.workflow_handle import (
    JobArguments,
    JobItem,
    JobShape,
    JobStarter,
    StartItem,
    StartKeywords,
    WorkflowHandle,
    WorkflowInfo,
    WorkflowOrJob,
    WorkflowStatus,
)
from casty_trio._base.public_modules import public
from casty_trio._base.recurrence import Cron, Every
from casty_trio._base.validation import check_given, to_seconds
from casty_trio._client.sync_connection import SyncConnection, SyncIterator, context_copiers
from casty_trio._workflows.access import ScheduleAccess
from casty_trio._workflows.handles.requests import MAX_BATCH
from casty_trio._workflows.handles.search import FoundWorkflows
from casty_trio._workflows.handles.second_starts import carry_retries_into
from casty_trio._workflows.jobs.starter import check_job
from casty_trio._workflows.queue_options import QueueInfo
from casty_trio._workflows.schedules.access import NO_ARGUMENT
from casty_trio._workflows.schedules.schedule_info import ScheduleInfo
from casty_trio._workflows.steps.middleware import carry_into
from casty_trio._workflows.workflow import workflow_class
from casty_trio.errors import CastyError, WaitTimeoutError

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")

context_copiers.extend((carry_into, carry_retries_into))


def start_all[A](
    connection: SyncConnection, cls: WorkflowOrJob[A, Any], items: Iterable[StartItem[A]], options: StartKeywords
) -> list[bool]:
    if isinstance(items, Iterable):  # in this thread, because a generator may query a database
        items = list(islice(items, MAX_BATCH + 1))
    return connection.call(lambda client: client.start_workflows(cls, items, **options), needs_node=False)


@public("casty_trio.workflows")
class SyncWorkflowHandle(Generic[A, R]):
    """Stands for one workflow; the result of `SyncClient.workflow`. Its methods are those of `WorkflowHandle`, but block.

    Attributes:
        id: the id of the workflow.
    """

    __slots__ = ("_cls", "_connection", "_timeout", "id")

    def __init__(
        self, connection: SyncConnection, cls: WorkflowOrJob[A, R], workflow_id: str, timeout: float | None
    ) -> None:
        check_given("cls", workflow_class(cls), type)
        self._connection = connection
        self._cls = cls
        self.id: str = workflow_id
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<SyncWorkflowHandle {self._cls.__name__}/{self.id}>"

    @overload
    def start(self: SyncWorkflowHandle[None, Any], /, **options: Unpack[StartKeywords]) -> bool: ...
    @overload
    def start(self, argument: A, /, **options: Unpack[StartKeywords]) -> bool: ...
    def start(self, argument: Any = None, /, **options: Unpack[StartKeywords]) -> bool:
        """Start the workflow, and return False if it exists already; see `WorkflowHandle.start`."""
        return self._call(lambda handle: handle.start(argument, **options))

    def send(self, message: object, /, *, idempotency_key: str | None = None) -> None:
        """Store a message for the workflow; see `WorkflowHandle.send`."""
        self._call(lambda handle: handle.send(message, idempotency_key=idempotency_key))

    def result(self, *, timeout: float | timedelta = math.inf) -> R:
        """Wait for the end, and return the result of ``run``; see `WorkflowHandle.result`.

        Raises:
            WaitTimeoutError: the workflow has not ended within ``timeout`` seconds. It continues. The status is read
                once more after the timeout, which adds up to one second if the store or the contact does not reply.
        """
        seconds = to_seconds("timeout", timeout)

        async def wait(client: ScheduleAccess) -> R:
            handle = client.workflow(self._cls, self.id)
            with anyio.move_on_after(seconds):
                return await handle.result()
            text = f"there is no result of the workflow {self._cls.__name__}/{self.id} after {seconds:g} s"

            # The timeout may be shorter than one read, so the workflow may have ended long ago.
            with anyio.move_on_after(1.0):
                if (info := await self._read_info(client)) is not None:
                    text += f": it is {info.status}"
                    if info.waits_for:
                        text += f", and waits for {', '.join(info.waits_for)}"
                    if info.ended is not None:
                        return await handle.result()
            raise WaitTimeoutError(text)

        return self._connection.call(wait, seconds, needs_node=False)

    async def _read_info(self, client: ScheduleAccess) -> WorkflowInfo | None:
        """Read the status; None if that fails. Unlike `info`, this does not wait until a worker has seen a new command."""
        with suppress(CastyError, StopAsyncIteration):
            _, info = await anext(client.find(self._cls, id=self.id))
            return info
        return None

    def info(self) -> WorkflowInfo:
        """Read the status and its details from the store."""
        return self._call(lambda handle: handle.info())

    def status(self) -> WorkflowStatus:
        """Return ``"queued"``, ``"running"``, ``"paused"``, ``"completed"``, ``"failed"`` or ``"cancelled"``."""
        return self._call(lambda handle: handle.status())

    def cancel(self, *, force: bool = False) -> None:
        """Request the cancellation of the workflow; see `WorkflowHandle.cancel`."""
        self._call(lambda handle: handle.cancel(force=force))

    def resume(self, *, force: bool = False, accept_stored: bool = False) -> None:
        """Continue a paused workflow; see `WorkflowHandle.resume`."""
        self._call(lambda handle: handle.resume(force=force, accept_stored=accept_stored))

    def retry(self) -> bool:
        """Start a failed or cancelled workflow again; see `WorkflowHandle.retry`."""
        return self._call(lambda handle: handle.retry())

    def _call[T](self, function: Callable[[WorkflowHandle[A, R]], Awaitable[T]]) -> T:
        def call(client: ScheduleAccess) -> Awaitable[T]:
            return function(client.workflow(self._cls, self.id, call_timeout=self._timeout))

        return self._connection.call(call, self._timeout, needs_node=False)


class SyncFoundWorkflows(Iterator[tuple[str, WorkflowInfo]]):
    """The result of `SyncClient.find` for workflows. Its methods are those of `FoundWorkflows`, but block.

    Attributes:
        cursor: see `FoundWorkflows.cursor`.
    """

    def __init__(
        self, connection: SyncConnection, search: Callable[[ScheduleAccess, str], FoundWorkflows], after: str
    ) -> None:
        self.cursor: str = after
        self._connection = connection
        self._search = search
        self._after = after
        self._items = SyncIterator(
            connection, lambda client, last: _WithCursors(search(client, last)), after, needs_node=False
        )

    def __next__(self) -> tuple[str, WorkflowInfo]:
        self.cursor, item = next(self._items)
        return item

    def cancel(self, *, force: bool = False) -> int:
        """Cancel the matches that have not ended, and return their number."""
        return self._call(lambda found: found.cancel(force=force))

    def resume(self, *, force: bool = False, accept_stored: bool = False) -> int:
        """Resume the paused matches, and return their number."""
        return self._call(lambda found: found.resume(force=force, accept_stored=accept_stored))

    def retry(self) -> int:
        """Retry the failed matches, except children, and return their number; see `FoundWorkflows.retry`."""
        return self._call(lambda found: found.retry())

    def _call(self, action: Callable[[FoundWorkflows], Awaitable[int]]) -> int:
        return self._connection.call(lambda client: action(self._search(client, self._after)), needs_node=False)


class _WithCursors(AsyncIterator[tuple[str, tuple[str, WorkflowInfo]]]):
    def __init__(self, found: FoundWorkflows) -> None:
        self._found = found

    async def __anext__(self) -> tuple[str, tuple[str, WorkflowInfo]]:
        item = await anext(self._found)
        return self._found.cursor, item


@public("casty_trio.workflows")
class SyncJobStarter(Generic[P, R]):
    """The result of `SyncClient.job`. Its methods are those of `JobStarter`, but block."""

    __slots__ = ("_connection", "_job", "_starter")

    def __init__(
        self,
        connection: SyncConnection,
        job: JobShape[P, JobArguments, R],
        starter: Callable[[ScheduleAccess], JobStarter[P, R]],
    ) -> None:
        check_job(job)
        self._connection = connection
        self._job = job
        self._starter = starter

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncWorkflowHandle[JobArguments, R]:
        """Store a job with these arguments, and return its handle; see `JobStarter.start`."""
        handle = self._connection.call(lambda client: self._starter(client).start(*args, **kwargs), needs_node=False)
        return SyncWorkflowHandle(self._connection, self._job, handle.id, None)

    def start_many(self, items: Iterable[JobItem], /) -> list[str]:
        """Store many jobs in one transaction, and return their ids; see `JobStarter.start_many`."""
        batch = list(islice(items, MAX_BATCH + 1))  # in this thread, because a generator may query a database
        return self._connection.call(lambda client: self._starter(client).start_many(batch), needs_node=False)


class SyncQueues:
    """The value of `SyncClient.queues`. Its methods are those of `Queues`, but block."""

    __slots__ = ("_connection",)

    def __init__(self, connection: SyncConnection) -> None:
        self._connection = connection

    def info(self, queue: str | WorkflowOrJob[Any, Any], /) -> QueueInfo:
        """Return the limits of a queue, and the numbers of its workflows; see `Queues.info`."""
        return self._connection.call(lambda client: client.queues.info(queue), needs_node=False)

    def list(self) -> builtins.list[QueueInfo]:
        """Return all queues that have been used; see `Queues.list`."""
        return self._connection.call(lambda client: client.queues.list(), needs_node=False)

    def pause(self, queue: str | WorkflowOrJob[Any, Any], /) -> None:
        """Admit no workflows until `resume`; see `Queues.pause`."""
        self._connection.call(lambda client: client.queues.pause(queue), needs_node=False)

    def resume(self, queue: str | WorkflowOrJob[Any, Any], /) -> None:
        """Admit workflows again; see `Queues.resume`."""
        self._connection.call(lambda client: client.queues.resume(queue), needs_node=False)

    def set_limits(
        self,
        queue: str | WorkflowOrJob[Any, Any],
        /,
        *,
        limit: int | EllipsisType | None = ...,
        limit_per_key: int | EllipsisType | None = ...,
    ) -> None:
        """Override how many workflows of a queue may run, in all and for each key, until `reset_limits`.

        ``...`` leaves a limit unchanged, and None means no limit. See `Queues.set_limits`.
        """
        self._connection.call(
            lambda client: client.queues.set_limits(queue, limit=limit, limit_per_key=limit_per_key), needs_node=False
        )

    def reset_limits(self, queue: str | WorkflowOrJob[Any, Any], /) -> None:
        """Undo `set_limits`: the queue has the limits that its workflow class declares again."""
        self._connection.call(lambda client: client.queues.reset_limits(queue), needs_node=False)


class SyncSchedules:
    """The value of `SyncClient.schedules`. Its methods are those of `Schedules`, but block."""

    __slots__ = ("_connection",)

    def __init__(self, connection: SyncConnection) -> None:
        self._connection = connection

    def set[A](
        self,
        name: str,
        cls: WorkflowOrJob[A, Any],
        when: Cron | Every,
        /,
        *,
        argument: A = NO_ARGUMENT,
        key: str | None = None,
        priority: int = 0,
    ) -> None:
        """Create or change a schedule; see `Schedules.set`."""
        self._connection.call(
            lambda client: client.schedules.set(name, cls, when, argument=argument, key=key, priority=priority)
        )

    def info(self, name: str, /) -> ScheduleInfo:
        """Return the status of a schedule; see `Schedules.info`."""
        return self._connection.call(lambda client: client.schedules.info(name))

    def list(self, *, prefix: str = "", after: str = "") -> Iterator[ScheduleInfo]:
        """Iterate over the schedules in the order of their names; see `Schedules.list`."""

        def start(client: ScheduleAccess, last: str) -> AsyncIterator[tuple[str, ScheduleInfo]]:
            return _NamedSchedules(client.schedules.list(prefix=prefix, after=last))

        return map(itemgetter(1), SyncIterator(self._connection, start, after))

    def pause(self, name: str, /) -> None:
        """Start no workflows until `resume`; see `Schedules.pause`."""
        self._connection.call(lambda client: client.schedules.pause(name))

    def resume(self, name: str, /) -> None:
        """Continue with the next planned time; see `Schedules.resume`."""
        self._connection.call(lambda client: client.schedules.resume(name))

    def trigger(self, name: str, /) -> str:
        """Start a workflow now, and return its id; see `Schedules.trigger`."""
        return self._connection.call(lambda client: client.schedules.trigger(name))

    def delete(self, name: str, /) -> bool:
        """Delete a schedule, and return False if there was none; see `Schedules.delete`."""
        return self._connection.call(lambda client: client.schedules.delete(name))


class _NamedSchedules(AsyncIterator[tuple[str, ScheduleInfo]]):
    """Iterates over pairs of a name and its schedule.

    This is a class, because an async generator would end with its first error, and the list would look complete.
    """

    def __init__(self, schedules: AsyncIterator[ScheduleInfo]) -> None:
        self._schedules = schedules

    async def __anext__(self) -> tuple[str, ScheduleInfo]:
        info = await anext(self._schedules)
        return info.name, info
