"""The events of an entity, or the end of a workflow, as server-sent events.

A browser connects again whenever a stream ends, but gives up after any status except 200. So the response starts
immediately, before any reply of the cluster, and a failure only ends the stream. The end of a workflow has the id `END_ID`.
The browser sends it back when it connects again, and gets the status 204.

sse-starlette sends the heartbeats, and notices that the browser has gone. It notices the stop of a server only for uvicorn,
so the stream also watches the `Listener` of its server.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from datetime import timedelta
from typing import Any, Final, overload

import anyio
from anyio.abc import ObjectSendStream
from sse_starlette import EventSourceResponse, ServerSentEvent
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from casty_trio._base.error_text import describe_error
from casty_trio._base.failures import ClosedDuringAskError
from casty_trio._base.interfaces.workflow_handle import UNDER_WAY, WorkflowHandle
from casty_trio._base.logs import Log, library_logger
from casty_trio._base.validation import check_given, refuse, to_seconds
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.history import EntityEvents
from casty_trio._durable.entities.proxy import target_of
from casty_trio._stores.records import LAST_POSITION
from casty_trio.errors import (
    ApplicationError,
    CastyError,
    EventsDeletedError,
    ReplyDecodeError,
    SettingsError,
    SystemClosedError,
    UnknownWorkflowError,
    WorkflowPausedError,
)
from casty_trio.web._error_responses import error_json, status_of
from casty_trio.web._json_values import to_json
from casty_trio.web._listening_socket import listener_of

log: Log = library_logger("web")

RETRY: Final = 1_000
"""Milliseconds after which a browser connects again."""

RETRY_AFTER_FAILURE: Final = 10_000
"""Milliseconds after which a browser connects again after a failure, which may last until the program is corrected."""

END_TIMEOUT: Final = 2.0
"""Seconds in which a browser has to take the last message after the server has started to stop."""

END_ID: Final = "end"

PAUSE_INTERVAL: Final = 5.0
"""Seconds between two reads of the status of a paused workflow. Nothing reports that it continues."""

_WRONG_ID: Final = "Last-Event-ID must be the id of an event of this stream"

Events = AsyncIterator[tuple[int, object]]
LiveValues = AbstractAsyncContextManager[AsyncIterator[object]]


@overload
def event_stream(
    request: Request,
    source: Entity[Any],
    /,
    *event_types: type,
    after: int = 0,
    live: LiveValues | None = None,
    heartbeat: float | timedelta = 15.0,
) -> Response: ...
@overload
def event_stream(
    request: Request,
    source: WorkflowHandle[Any, Any],
    /,
    *,
    live: LiveValues | None = None,
    heartbeat: float | timedelta = 15.0,
) -> Response: ...
def event_stream(
    request: Request,
    source: Entity[Any] | WorkflowHandle[Any, Any],
    /,
    *event_types: type,
    after: int = 0,
    live: LiveValues | None = None,
    heartbeat: float | timedelta = 15.0,
) -> Response:
    """Return a response that follows the events of an entity, or a workflow, for an ``EventSource`` in a browser.

    The stream ends when the server stops or reloads. The browser then continues on any server.

    For an entity, each message has the number of the event as its id, the name of its class as its type, and the event as
    JSON. A browser that connects again continues after its last event. A deletion may remove the entity, or events that the
    browser has not received. The browser then gets a message of the type ``reset``, followed by all remaining events.

    For a workflow, the browser gets the values of ``live``, and the following messages. After ``result`` or ``failed``, it
    gets nothing more, and its ``EventSource`` closes.

    | Type | When | Data |
    | --- | --- | --- |
    | ``result`` | the workflow has completed | its result as JSON |
    | ``failed`` | it has failed, was cancelled, or is unknown | the JSON of the error's response; see `install` |
    | ``paused`` | it is paused; each new connection gets this again | ``{}``; the reason is not sent |
    | ``resumed`` | it runs again after a pause; this is checked every 5 seconds | ``{}`` |

    Parameters:
        request: the request, whose header ``Last-Event-ID`` takes precedence over ``after``.
        source: the proxy of an entity, or the handle of a workflow, from a node or a client.
        event_types: for an entity, the classes of the events, or their base class. Other events are left out.
        after: for an entity, the number of the last event that the page has when it first connects; 0 for none.
        live: a followed topic, such as ``system.pubsub.follow(topic, Token)``, for values that are not stored. They are sent
            like events, but without an id, and in no fixed order with the events. A browser misses them while it is away.
        heartbeat: seconds between two comments, which keep proxies from closing an idle connection.

    Raises:
        HTTPException: with status 400, if ``Last-Event-ID`` is not an id of this stream.
        SettingsError: an argument is not allowed.

    Examples:
        ```python
        @app.get("/accounts/{name}/lines")
        async def lines(request: Request, name: str) -> Response:
            return web.event_stream(request, request.state.system.entity(Account, name), Line)


        @app.get("/imports/{name}/progress")
        async def progress(request: Request, name: str) -> Response:
            system = request.state.system
            return web.event_stream(request, system.workflow(Import, name), live=system.pubsub.follow(name, Progress))
        ```
    """
    check_given("request", request, Request)
    heartbeat = to_seconds("heartbeat", heartbeat)
    if live is not None and not isinstance(live, AbstractAsyncContextManager):
        refuse("live", live, "the result of system.pubsub.follow(...) or client.follow_topic(topic)")
    if isinstance(source, WorkflowHandle):
        if event_types or after:
            raise SettingsError("the stream of a workflow has no events: leave out their classes and after=, and use live=")
        if request.headers.get("Last-Event-ID") == END_ID:
            return Response(status_code=204, headers={"Cache-Control": "no-store"})
        if request.headers.get("Last-Event-ID"):
            raise HTTPException(400, _WRONG_ID)
        return _EventResponse(_workflow_messages(source, request.scope["path"]), live, heartbeat)
    target = target_of(source)

    def follow(number: int) -> Events:
        return EntityEvents[object](target, event_types, number, follows=True, reports_deletion=True)

    events = follow(_last_event_id(request, after))  # here, so that a wrong argument fails before the response starts
    return _EventResponse(_messages(events, follow, request.scope["path"]), live, heartbeat)


class _EventResponse(EventSourceResponse):
    """A response of server-sent events that merges ``messages`` with the ``live`` values of a topic.

    It ends when one of the two ends, or when the server stops. ``heartbeat`` is the seconds between keep-alive comments.
    """

    def __init__(self, messages: AsyncGenerator[ServerSentEvent], live: LiveValues | None, heartbeat: float) -> None:
        super().__init__(messages, ping=heartbeat)  # pyright: ignore[reportUnknownMemberType] # it has a bare dict
        self._messages = messages
        self._live = live

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        merged, receiver = anyio.create_memory_object_stream[ServerSentEvent]()
        self.body_iterator = receiver

        async def end_with_server() -> None:
            await listener_of(scope).wait_closed()
            merging.cancel()  # the response then ends properly, after its current message
            tasks.cancel_scope.deadline = anyio.current_time() + END_TIMEOUT

        async def merge() -> None:
            with merged, merging:
                await self._merge(merged, scope["path"])

        merging = anyio.CancelScope()
        with merged, receiver:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(merge)
                tasks.start_soon(end_with_server)
                await super().__call__(scope, receive, send)
                tasks.cancel_scope.cancel()

    async def _merge(self, merged: ObjectSendStream[ServerSentEvent], path: str) -> None:
        async def send_values(values: AsyncIterator[object], scope: anyio.CancelScope) -> None:
            async for value in values:
                await merged.send(_message(value))
            scope.cancel()

        end: ServerSentEvent | None = None
        try:  # the topic is followed first, so a page that has got an event misses no later value
            async with self._live or nullcontext() as values, aclosing(self._messages), anyio.create_task_group() as tasks:
                if values is not None:
                    tasks.start_soon(send_values, values, tasks.cancel_scope)
                async for message in self._messages:
                    if message.id == END_ID:
                        end = message
                        break
                    await merged.send(message)
                tasks.cancel_scope.cancel()
            if end is not None:  # only now can no live value follow it
                await merged.send(end)
        except* anyio.BrokenResourceError:
            pass  # the browser has gone
        except* CastyError as errors:
            log.warning("the stream of %s ends: %s", path, describe_error(errors.exceptions[0]))


def _last_event_id(request: Request, default: int) -> int:
    text = request.headers.get("Last-Event-ID")
    if not text:
        return default
    if not (text.isdecimal() and len(text) <= len(str(LAST_POSITION)) and int(text) <= LAST_POSITION):
        raise HTTPException(400, _WRONG_ID)
    return int(text)


async def _messages(events: Events, follow: Callable[[int], Events], path: str) -> AsyncGenerator[ServerSentEvent]:
    yield ServerSentEvent(retry=RETRY)

    while True:
        try:
            number, event = await anext(events)
        except StopAsyncIteration:  # the system has stopped
            return
        except EventsDeletedError:
            events = follow(0)
            yield ServerSentEvent("{}", event="reset", id="0")
        except CastyError as error:
            log.warning("the stream of %s ends: %s", path, describe_error(error))
            yield ServerSentEvent(retry=RETRY_AFTER_FAILURE)
            return
        else:
            yield _message(event, str(number))


async def _workflow_messages(workflow: WorkflowHandle[Any, Any], path: str) -> AsyncGenerator[ServerSentEvent]:
    yield ServerSentEvent(retry=RETRY)
    try:
        while (end := await _wait_for_end(workflow)) is None:
            yield ServerSentEvent("{}", event="paused")
            if await _wait_for_resume(workflow):
                yield ServerSentEvent("{}", event="resumed")
        yield end
    except SystemClosedError, ClosedDuringAskError:
        return
    except CastyError as error:
        log.warning("the stream of %s ends: %s", path, describe_error(error))
        yield ServerSentEvent(retry=RETRY_AFTER_FAILURE)


async def _wait_for_end(workflow: WorkflowHandle[Any, Any]) -> ServerSentEvent | None:
    """Wait for the end of a workflow, and return the event ``result`` or ``failed``; None if it pauses instead."""
    try:
        result = await workflow.result()
    except WorkflowPausedError:
        return None
    except (ApplicationError, ReplyDecodeError) as error:
        if (status := status_of(error)) >= 500:  # the browser gets no details
            log.warning("the stream of %r sends a failure: %s", workflow, describe_error(error))
        return ServerSentEvent(error_json(error, status).decode(), event="failed", id=END_ID)
    return ServerSentEvent(to_json(result).decode(), event="result", id=END_ID)


async def _wait_for_resume(workflow: WorkflowHandle[Any, Any]) -> bool:
    """Wait for the end of a pause. Returns False if the workflow has ended, or was deleted."""
    with suppress(UnknownWorkflowError):
        while True:
            await anyio.sleep(PAUSE_INTERVAL)
            if (status := await workflow.status()) != "paused":
                return status in UNDER_WAY
    return False


def _message(value: object, event_id: str | None = None) -> ServerSentEvent:
    return ServerSentEvent(to_json(value).decode(), event=type(value).__name__, id=event_id)
