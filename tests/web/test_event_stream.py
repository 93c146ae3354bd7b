"""`web.event_stream`: the events of an entity, or the end of a workflow, as server-sent events."""

import asyncio
import json
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import date
from typing import Any

import anyio
import pydantic
import pytest
from anyio.streams.memory import MemoryObjectReceiveStream
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.types import Message
from trio.testing import MockClock

from casty_trio import ClusteredActorSystem, Entity, web
from casty_trio.errors import SettingsError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import Approval, Job, Office, Script, decline, fail, open_office, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]


@dataclass
class Nothing:
    pass


@dataclass
class Said:
    text: str


class Joined(pydantic.BaseModel):
    day: date


@dataclass
class Shared:
    files: frozenset[str]


class Room(Entity[Nothing]):
    async def say(self, text: str) -> None:
        self.ctx.emit(Said(text))

    async def join_and_share(self) -> None:
        self.ctx.emit(Joined(day=date(2026, 1, 2)))
        self.ctx.emit(Shared(frozenset(["/a"])))

    async def close(self) -> None:
        self.ctx.delete()


class Browser:
    def __init__(self, sent: MemoryObjectReceiveStream[Message]) -> None:
        self.sent = sent
        self.has_gone = anyio.Event()
        self.has_ended = anyio.Event()

    async def receive(self) -> Message:
        await self.has_gone.wait()
        return {"type": "http.disconnect"}

    async def fields(self) -> dict[str, str]:
        """The fields of the next message; none at the end of the stream. A comment has an empty name."""
        lines = (await self.sent.receive())["body"].decode().splitlines()
        return dict(line.split(": ", 1) for line in lines if line)

    async def event(self) -> tuple[str, str, Any]:
        fields = await self.fields()
        return fields["id"], fields["event"], json.loads(fields["data"])


def request_with(last_id: str | None, server: tuple[str, int] = ("test", 80)) -> Request:
    headers = [] if last_id is None else [(b"last-event-id", last_id.encode("latin-1"))]
    return Request({"type": "http", "method": "GET", "path": "/room", "headers": headers, "server": server})


@asynccontextmanager
async def connect(
    source: Any, *types: type, last_id: str | None = None, server: tuple[str, int] = ("test", 80), **options: Any
) -> AsyncIterator[Browser]:
    request = request_with(last_id, server)
    response = web.event_stream(request, source, *types, **options)
    sender, sent = anyio.create_memory_object_stream[Message](math.inf)
    browser = Browser(sent)

    async def respond() -> None:
        await response(request.scope, browser.receive, sender.send)
        browser.has_ended.set()

    with sender, sent, anyio.fail_after(100):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(respond)
            start = await sent.receive()
            assert (start["status"], dict(start["headers"])[b"content-type"]) == (200, b"text/event-stream; charset=utf-8")
            assert await browser.fields() == {"retry": "1000"}
            yield browser
            browser.has_gone.set()


@pytest.fixture
async def room(autojump_clock: MockClock, loop_name: str) -> AsyncIterator[Room]:
    async with TestSystem() as system:
        system.serve(Room)
        yield system.entity(Room, "lobby")
    if loop_name == "asyncio":  # sse-starlette keeps one task for each event loop, which waits for the end of uvicorn
        for task in asyncio.all_tasks():
            if "_shutdown_watcher" in repr(task.get_coro()):
                task.cancel()


async def test_stream_has_the_stored_events_and_then_the_new_ones(room: Room) -> None:
    await room.say("a")
    async with connect(room, Said) as browser:
        assert await browser.event() == ("1", "Said", {"text": "a"})
        await room.say("two\nlines")
        assert await browser.event() == ("2", "Said", {"text": "two\nlines"})


@pytest.mark.parametrize(("last_id", "first"), [(None, "2"), ("", "2"), ("2", "3"), ("0", "1")])
async def test_last_event_id_takes_precedence_over_after(room: Room, last_id: str | None, first: str) -> None:
    for text in "abc":
        await room.say(text)
    async with connect(room, Said, last_id=last_id, after=1) as browser:
        assert (await browser.event())[0] == first


async def test_last_event_id_that_is_no_number_of_an_event_has_status_400(room: Room) -> None:
    for last_id in ("x", "-1", "1.5", "²", "9" * 19, "9" * 5000):
        with pytest.raises(HTTPException) as raised:
            web.event_stream(request_with(last_id), room, Said)
        assert raised.value.status_code == 400


async def test_models_and_other_values_become_json(room: Room) -> None:
    await room.join_and_share()
    async with connect(room, Joined, Shared) as browser:
        assert await browser.event() == ("1", "Joined", {"day": "2026-01-02"})
        assert await browser.event() == ("2", "Shared", {"files": ["/a"]})


async def test_stream_has_the_values_of_a_topic_without_ids_until_the_browser_goes(room: Room) -> None:
    async with TestSystem() as system:
        system.serve(Room)
        room = system.entity(Room, "lobby")
        async with connect(room, Said, live=system.pubsub.follow("typing", Said)) as browser:
            system.pubsub.publish("typing", Said("h"))
            assert await browser.fields() == {"event": "Said", "data": '{"text":"h"}'}
            await room.say("hi")
            assert await browser.event() == ("1", "Said", {"text": "hi"})
            for _ in range(3):
                system.pubsub.publish("typing", Said("never read"))
        assert system.pubsub.topics() == ()


async def test_stream_with_a_topic_ends_after_a_failure(room: Room) -> None:
    async with TestSystem() as system:
        live = system.pubsub.follow("typing", Said)
        async with connect(system.entity(Room, "lobby"), Said, live=live) as browser:
            assert await browser.fields() == {"retry": "10000"}
            await browser.has_ended.wait()


async def test_idle_stream_has_heartbeats(room: Room) -> None:
    async with connect(room, Said, heartbeat=5) as browser:
        started_at = anyio.current_time()
        assert [list(await browser.fields()) for _ in range(2)] == [[""], [""]]
        assert anyio.current_time() - started_at == pytest.approx(10, abs=0.1)


@pytest.mark.parametrize("last_id", ["1", "1000"])
async def test_browser_that_has_missed_deleted_events_gets_a_reset_and_the_remaining_ones(room: Room, last_id: str) -> None:
    await room.say("a")
    await room.say("b")
    await room.close()
    await room.say("c")
    async with connect(room, Said, last_id=last_id) as browser:
        assert await browser.event() == ("0", "reset", {})
        assert (await browser.event())[1:] == ("Said", {"text": "c"})


async def test_browser_that_has_all_events_gets_one_reset_when_the_entity_is_deleted(room: Room) -> None:
    await room.say("a")
    async with connect(room, Said) as browser:
        await browser.event()
        await room.close()
        assert await browser.event() == ("0", "reset", {})
        await room.say("b")
        assert (await browser.event())[1:] == ("Said", {"text": "b"})


async def test_failure_ends_the_stream_and_lets_the_browser_wait_longer(
    room: Room, caplog: pytest.LogCaptureFixture
) -> None:
    async with TestSystem() as system, connect(system.entity(Room, "lobby"), Said) as browser:
        assert await browser.fields() == {"retry": "10000"}
        await browser.has_ended.wait()
    assert "no node serves the entity type 'Room'" in caplog.text


async def test_stream_ends_with_its_system(room: Room) -> None:
    async def run_system(*, task_status: Any) -> None:
        async with TestSystem() as system:
            system.serve(Room)
            task_status.started(system.entity(Room, "lobby"))
            await anyio.sleep(1)

    async with anyio.create_task_group() as tasks, connect(await tasks.start(run_system), Said) as browser:
        assert await browser.fields() == {}


async def test_all_streams_end_when_their_server_stops_listening(room: Room) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        async with connect(room, Said, server=address) as one, connect(room, Said, server=address) as other:
            listener.close()
            assert (await one.fields(), await other.fields()) == ({}, {})


async def test_stream_continues_when_another_listener_is_closed(room: Room) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other, socket.create_server(("127.0.0.1", 0)) as listener:
        async with connect(room, Said, server=listener.getsockname()) as browser:
            other.close()
            assert list(await browser.fields()) == [""]  # a heartbeat


async def test_stream_that_starts_after_the_stop_of_its_server_ends(room: Room) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(address := listener.getsockname()):
        connection, _ = listener.accept()
        listener.close()
        with connection:
            async with connect(room, Said, server=address) as browser:
                assert await browser.fields() == {}


async def test_wrong_arguments_fail_before_the_response_starts(room: Room) -> None:
    calls: list[tuple[Any, ...]] = [(request_with(None), room), (request_with(None), "lobby", Said), (room, Said)]
    for arguments in calls:
        with pytest.raises(SettingsError):
            web.event_stream(*arguments)


# --- Workflows ------------------------------------------------------------------------------------------------------------


@pytest.fixture
async def office(room: Room, actor_failures: ActorFailures) -> AsyncIterator[Office]:
    actor_failures.allow(WorkflowPausedError)
    async with open_office() as opened:
        yield opened


async def test_stream_of_a_workflow_has_live_values_and_then_the_result(office: Office) -> None:
    await office.start(wait_for_approval)
    async with connect(office.job, live=office.node.pubsub.follow("typing", Said)) as browser:
        office.node.pubsub.publish("typing", Said("h"))
        assert await browser.fields() == {"event": "Said", "data": '{"text":"h"}'}
        await office.job.send(Approval("ann"))
        assert (await browser.event(), await browser.fields()) == (("end", "result", "ann"), {})
    assert office.node.pubsub.topics() == ()


async def test_no_live_value_follows_the_end(office: Office) -> None:
    class Flood:
        def __aiter__(self) -> Flood:
            return self

        async def __anext__(self) -> Said:
            return Said("h")

    await office.run(lambda job: job.act("a"))
    for _ in range(10):  # Trio runs its tasks in a random order
        async with connect(office.job, live=nullcontext(Flood())) as browser:
            while (await browser.fields())["event"] != "result":
                pass
            assert await browser.fields() == {}


async def test_browser_that_has_the_end_gets_status_204(office: Office) -> None:
    await office.run(lambda job: job.act("a"))
    async with connect(office.job) as browser:
        last_id, *end = await browser.event()
    assert (end, web.event_stream(request_with(last_id), office.job).status_code) == (["result", "A"], 204)


@pytest.mark.parametrize(
    ("script", "content"),
    [
        (decline, {"error": "DeclinedError", "detail": "7", "args": [7], "fields": {"missing": 7}}),
        (lambda job: job.risk("a"), {"error": "InternalError", "detail": "The request has failed."}),
    ],
)
async def test_failed_workflow_sends_the_json_of_its_error_response(office: Office, script: Script, content: object) -> None:
    await office.start(script, a=fail)
    async with connect(office.job) as browser:
        assert await browser.event() == ("end", "failed", content)


async def test_cancelled_workflow_sends_a_failure(office: Office) -> None:
    await office.start(wait_for_approval)
    async with connect(office.job) as browser:
        await office.job.cancel()
        _, event, content = await browser.event()
    assert (event, content["error"]) == ("failed", "AwaitedWorkflowCancelledError")


async def test_unknown_workflow_sends_a_failure(office: Office) -> None:
    async with connect(office.job) as browser:
        _, event, content = await browser.event()
    assert (event, content["error"]) == ("failed", "UnknownWorkflowError")


async def test_pause_is_sent_once_without_its_reason_and_the_stream_continues(office: Office) -> None:
    await office.start(fail)
    async with connect(office.job, heartbeat=30) as browser:
        assert await browser.fields() == {"event": "paused", "data": "{}"}
        assert list(await browser.fields()) == [""]  # a heartbeat
        office.plan.scripts["main"] = wait_for_approval
        await office.job.resume()
        assert await browser.fields() == {"event": "resumed", "data": "{}"}
        await office.job.send(Approval("ann"))
        assert await browser.event() == ("end", "result", "ann")


async def test_workflow_that_no_node_serves_has_no_end(room: Room) -> None:
    async with TestSystem() as system:
        await system.workflow(Job, "job").start("main")
        async with connect(system.workflow(Job, "job"), heartbeat=30) as browser:
            assert list(await browser.fields()) == [""]  # a heartbeat


async def test_workflow_that_cannot_be_read_has_no_end(room: Room) -> None:
    async with ClusteredActorSystem("no-store") as system, connect(system.workflow(Job, "job"), heartbeat=1_000) as browser:
        assert (await browser.fields(), await browser.fields()) == ({"retry": "10000"}, {})


async def test_stream_of_a_workflow_ends_with_its_system_but_has_no_end(room: Room) -> None:
    async def run_system(*, task_status: Any) -> None:
        async with open_office() as office:
            await office.start(wait_for_approval)
            task_status.started(office.job)
            await anyio.sleep(1)

    async with anyio.create_task_group() as tasks, connect(await tasks.start(run_system)) as browser:
        assert await browser.fields() == {}


async def test_stream_of_a_workflow_refuses_classes_of_events(office: Office) -> None:
    arguments: Any = (request_with(None), office.job, Said)
    with pytest.raises(SettingsError, match="use live="):
        web.event_stream(*arguments)
