"""Use of a client from other threads, which it refuses (W8)."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import anyio
import anyio.from_thread
import anyio.lowlevel
import anyio.to_thread
import pytest

from casty_trio import ActorRef, Behaviors, ClusterClient, ServiceKey, ShardEnvelope
from casty_trio.errors import UsageError
from casty_trio.events import ClientEvent
from tests.client.node_in_thread import NodeInThread
from tests.sim.shop import NAME, SHARDS, Carts, GetAll, Name, Put, entity_request

pytestmark = pytest.mark.anyio

KEY: ServiceKey[Put] = ServiceKey("nobody")


@pytest.fixture
def node() -> Iterator[NodeInThread]:
    running = NodeInThread()
    yield running
    running.stop()


def reply_with_name(ctx: Any, message: Name) -> None:
    message.reply_to.tell("local")


def client_of(node: NodeInThread) -> ClusterClient:
    return ClusterClient([("127.0.0.1", node.port)], NAME)


def run_in_new_loop(backend: str, function: Callable[..., Any], *arguments: Any) -> None:
    """Run an async function in a new event loop of this thread."""
    anyio.run(function, *arguments, backend=backend)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
async def test_client_refuses_calls_from_other_threads(node: NodeInThread, backend: str) -> None:
    """W8: the client continues to work, and no ask or actor is left open."""
    async with client_of(node) as client:
        carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
        local: ActorRef[Any] = client.spawn(Behaviors.receive(reply_with_name), "local")
        path = client.service_ref("/somebody")
        messages: list[tuple[ActorRef[Any], object]] = [(carts, ShardEnvelope("a", Put(1)))]
        messages += [(local, Put(1)), (path, Put(1))]
        sync_calls: list[Callable[[], object]] = [
            *(partial(ref.tell, message) for ref, message in messages),
            partial(client.send, "/somebody", Put(1)),
            partial(client.send_to_all, "/somebody", Put(1)),
            partial(client.publish, "topic", Put(1)),
            partial(client.spawn, Behaviors.receive(reply_with_name)),
            partial(client.entity_ref, "cart", num_shards=SHARDS),
            partial(client.lookup, KEY),
            partial(client.subscribe, KEY),
            partial(client.event_stream.subscribe, local, ClientEvent),
        ]
        async_calls: list[Callable[[], Any]] = [
            *(partial(ref.send, message) for ref, message in messages),
            partial(client.ask, carts, entity_request("a", GetAll), timeout=1),
            partial(client.ask, local, Name, timeout=1),
            partial(client.stop, local),
        ]

        async def call_all() -> None:
            for call in sync_calls:
                with pytest.raises(UsageError, match="belong to the thread"):
                    call()
            for wait in async_calls:
                with pytest.raises(UsageError, match=r"anyio\.from_thread"):
                    await wait()

        for _ in range(20):
            await anyio.to_thread.run_sync(run_in_new_loop, backend, call_all)
            with anyio.fail_after(2):
                assert await client.ask(carts, entity_request("a", GetAll)) == ()
                assert await client.ask(local, Name) == "local"
        statistics = client.statistics()
        assert (statistics.asks, statistics.dropped, statistics.actors) == (0, 0, 1)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_client_refuses_to_wait_in_another_event_loop_of_its_thread(node: NodeInThread, backend: str) -> None:
    """K6: the call would never end, because the tasks of the client do not run meanwhile."""
    with asyncio.Runner() as runner:
        client = runner.run(client_of(node).__aenter__())
        carts: Carts = client.entity_ref("cart", num_shards=SHARDS)

        async def spawn() -> ActorRef[Any]:
            return client.spawn(Behaviors.receive(reply_with_name))

        local = runner.run(spawn())

        async def call_all() -> None:
            calls: list[Callable[[], Any]] = [
                partial(client.ask, carts, entity_request("a", GetAll)),
                spawn,
                partial(client.stop, local),
                partial(carts.send, ShardEnvelope("a", Put(1))),
                partial(local.send, Put(1)),
                lambda: client.events(ClientEvent).__aenter__(),
                lambda: client.subscribe(KEY).__aenter__(),
            ]
            for call in calls:
                with pytest.raises(UsageError, match="another event loop"), anyio.fail_after(1):
                    await call()

        run_in_new_loop(backend, call_all)
        assert runner.run(client.ask(carts, entity_request("a", GetAll))) == ()
        runner.run(client.__aexit__(None, None, None))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_client_of_an_ended_trio_run_refuses_to_wait_in_another_event_loop(backend: str) -> None:
    """K6: as a client on asyncio."""
    runtime = ClusterClient([("127.0.0.1", 1)], NAME)._parts.runtime

    async def call(function: Callable[[], object]) -> None:
        function()

    async def enter_and_leave() -> None:
        runtime.enter()
        async with runtime.open(nullcontext()):
            pass

    run_in_new_loop("trio", enter_and_leave)
    with pytest.raises(UsageError, match="another event loop"):
        run_in_new_loop(backend, call, runtime.check_thread)


async def test_reply_from_another_thread_is_refused(node: NodeInThread) -> None:
    """W8: a later reply from the correct thread still ends the ask."""
    refused: list[str] = []

    async def receive(ctx: Any, message: Name) -> None:
        def thread() -> None:
            with pytest.raises(UsageError) as caught:
                message.reply_to.tell("from nowhere")
            refused.append(str(caught.value))
            anyio.from_thread.run_sync(message.reply_to.tell, "from a thread")

        await anyio.to_thread.run_sync(thread)

    async with client_of(node) as client:
        local: ActorRef[Name] = client.spawn(Behaviors.receive(receive))
        with anyio.fail_after(5):
            assert await client.ask(local, Name) == "from a thread"
        assert len(refused) == 1


async def test_client_can_be_called_through_anyio_from_thread(node: NodeInThread) -> None:
    """K6: the error recommends this. Threads that anyio has not started need the token of the event loop."""
    async with client_of(node) as client:
        carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
        token, replies = anyio.lowlevel.current_token(), list[object]()
        done = anyio.Event()

        def work(**options: Any) -> None:
            anyio.from_thread.run_sync(carts.tell, ShardEnvelope("a", Put(1)), **options)
            replies.append(anyio.from_thread.run(client.ask, carts, entity_request("a", GetAll), **options))

        def work_with_token() -> None:
            work(token=token)
            anyio.from_thread.run_sync(done.set, token=token)

        await anyio.to_thread.run_sync(work)
        thread = threading.Thread(target=work_with_token)
        thread.start()
        with anyio.fail_after(5):
            await done.wait()
        await anyio.to_thread.run_sync(thread.join)
        assert replies == [(1,), (1, 1)]
