"""The samples of the guides for `Actor` and for reentrant methods run as the pages show them."""

import asyncio
import logging
import socket
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from pathlib import Path
from textwrap import indent
from typing import Any

import anyio
import pytest
import trio
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, ApplicationError, reentrant
from tests.docs.blocks import Block, blocks

GUIDES = Path(__file__).parents[2] / "docs/how-to"
PAGES = [GUIDES / "write-an-actor.md", GUIDES / "reentrant-methods-and-streams.md"]


class Backend:
    """A model that needs one second for each answer, token or batch."""

    def __init__(self) -> None:
        self.batches: list[list[str]] = []

    async def answer(self, prompt: str) -> str:
        await anyio.sleep(1)
        return prompt.upper()

    async def tokens(self, prompt: str) -> AsyncGenerator[str]:
        for word in prompt.split():
            await anyio.sleep(1)
            yield word

    async def embed_all(self, texts: list[str]) -> list[list[float]]:
        self.batches.append(texts)
        await anyio.sleep(1)
        return [[float(text)] for text in texts]


def block_with(text: str) -> Block:
    [block] = [each for page in PAGES for each in blocks(page) if text in each.code]
    return block


def load(block: Block) -> Any:
    """Run a block with the imports that a fragment leaves out, and return its module."""
    module = block.create_module("guide_sample")
    names: list[Any] = [Actor, ApplicationError, Backend, aclosing, anyio, dataclass, field, logging, reentrant]
    vars(module).update({each.__name__: each for each in names}, AsyncIterator=AsyncIterator)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, module.__name__, module)
        block.run_in(module)
    return module


def actor_with_method(name: str) -> Any:
    block = block_with(f"def {name}(")
    return load(replace(block, code="class Sample(Actor):\n" + indent(block.code, "    "))).Sample


def test_escalated_failure_leaves_the_block_of_the_system(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The program must not change the logging of the other tests.
    monkeypatch.setattr(logging, "disable", lambda level: None)
    block = block_with("Directive.escalate")
    load(block)
    assert capsys.readouterr().out == block.output


class Gateway:
    """The guide's actor, and the real TCP port of its device. The port refuses connections until the first `accept`."""

    def __init__(self, guide: Any, device: Any, port: trio.socket.SocketType) -> None:
        self.guide = guide
        self.device = device
        self._port = port

    async def accept(self) -> trio.SocketStream:
        self._port.listen()
        connection, _ = await self._port.accept()
        return trio.SocketStream(connection)

    async def reading_after(self, connection: trio.SocketStream, data: bytes) -> object:
        await connection.send_all(data)
        await trio.sleep(1)
        return await self.device.last_reading()


def run_gateway(check: Callable[[Gateway], Awaitable[None]]) -> None:
    guide = load(block_with("class Device("))

    async def main() -> None:
        with trio.socket.socket(socket.AF_INET) as port, trio.fail_after(300):
            await port.bind(("127.0.0.1", 0))
            async with ActorSystem() as system:
                await check(Gateway(guide, await system.start(guide.Device, *port.getsockname()), port))

    # The threshold gives the kernel time to deliver bytes before the clock jumps.
    trio.run(main, clock=MockClock(autojump_threshold=0.002))


def test_device_answers_during_an_outage_of_a_minute_and_connects_after_it() -> None:
    async def check(gateway: Gateway) -> None:
        await trio.sleep(62)
        with pytest.raises(gateway.guide.NotConnectedError):
            await gateway.device.send(b"on\n")
        async with await gateway.accept() as connection:
            assert await gateway.reading_after(connection, b"21.5\n") == 21.5
            await gateway.device.send(b"on\n")
            assert await connection.receive_some() == b"on\n"

    run_gateway(check)


def test_device_keeps_its_connection_after_a_bad_line() -> None:
    async def check(gateway: Gateway) -> None:
        async with await gateway.accept() as connection:
            assert await gateway.reading_after(connection, b"\xff?\n7\n") == 7

    run_gateway(check)


@pytest.mark.parametrize("fault", ["closed", "silent", "endless line"])
def test_device_replaces_a_faulty_connection(fault: str) -> None:
    async def check(gateway: Gateway) -> None:
        async with await gateway.accept() as first:
            if fault == "closed":
                await first.aclose()
            elif fault == "endless line":
                await first.send_all(b"1" * 2000)
            async with await gateway.accept() as second:
                assert await gateway.reading_after(second, b"7\n") == 7

    run_gateway(check)


@pytest.mark.anyio
@pytest.mark.usefixtures("autojump_clock")
class TestOnVirtualTime:
    async def test_abort_ends_only_the_call_with_its_id(self, actor_system: ActorSystem) -> None:
        guide = load(block_with("class Assistant("))
        assistant = await actor_system.start(guide.Assistant, Backend())

        async def aborted_call() -> None:
            with pytest.raises(guide.AbortedError):
                await assistant.answer("a", "first")

        async def abort_soon() -> None:
            await anyio.sleep(0.5)
            await assistant.abort("a")

        async with anyio.create_task_group() as group:
            group.start_soon(aborted_call)
            group.start_soon(abort_soon)
            assert await assistant.answer("b", "second") == "SECOND"

    async def test_abort_ends_only_the_stream_with_its_id(self, actor_system: ActorSystem) -> None:
        guide = load(block_with("class Assistant("))
        assistant = await actor_system.start(guide.Assistant, Backend())
        async with (
            actor_system.stream(assistant.tokens, "a", "to be") as aborted,
            actor_system.stream(assistant.tokens, "b", "or not") as other,
        ):
            assert [await anext(aborted), await anext(other)] == ["to", "or"]
            await assistant.abort("a")
            with pytest.raises(guide.AbortedError):
                await anext(aborted)
            assert [token async for token in other] == ["not"]

    @pytest.mark.parametrize(("patience", "batch"), [(0.005, ["2"]), (0.5, ["1", "2"]), (5, ["1", "2"])])
    async def test_call_gets_its_result_whenever_another_caller_of_its_batch_gives_up(
        self, actor_system: ActorSystem, patience: float, batch: list[str]
    ) -> None:
        backend = Backend()
        embedder = await actor_system.start(load(block_with("class Embedder(")).Embedder, backend)

        async def impatient_call() -> None:
            with anyio.move_on_after(patience):
                assert await embedder.embed("1") == [1]

        async with anyio.create_task_group() as group:
            group.start_soon(impatient_call)
            assert await embedder.embed("2") == [2]
        assert [sorted(each) for each in backend.batches] == [batch]

    async def test_next_batch_runs_after_a_failed_one(self, actor_system: ActorSystem) -> None:
        guide = load(block_with("class Embedder("))
        embedder = await actor_system.start(guide.Embedder, Backend())
        with pytest.raises(guide.BatchFailedError):
            await embedder.embed("no number")
        assert await embedder.embed("2") == [2]

    async def test_stream_over_a_copy_misses_no_item(self, actor_system: ActorSystem) -> None:
        orders = ["a", "b", "c"]
        sample = actor_with_method("open_orders")
        sample._orders = orders
        seen: list[str] = []
        async with actor_system.stream((await actor_system.start(sample)).open_orders) as stream:
            async for order in stream:
                seen.append(order)
                orders.remove(order)
        assert seen == ["a", "b", "c"]

    async def test_aclosing_releases_the_lock_of_an_inner_generator(self, actor_system: ActorSystem) -> None:
        lock = anyio.Lock()

        async def generate(prompt: str) -> AsyncIterator[str]:
            async with lock:
                for word in prompt.split():
                    yield word

        sample = actor_with_method("shouted_tokens")
        sample._generate = staticmethod(generate)
        model = await actor_system.start(sample)
        with anyio.fail_after(5):
            for _ in range(2):
                async with actor_system.stream(model.shouted_tokens, "to be") as tokens:
                    assert await anext(tokens) == "TO"


@pytest.mark.parametrize(("run_in_thread", "threads"), [(anyio.to_thread.run_sync, 1), (asyncio.to_thread, 2)])
def test_only_a_thread_of_anyio_keeps_the_place_of_its_cancelled_call(
    run_in_thread: Callable[[Callable[[], object]], Awaitable[object]], threads: int
) -> None:
    release = threading.Event()
    started: list[None] = []

    class Model(Actor):
        @reentrant(limit=1)
        async def predict(self) -> None:
            started.append(None)
            await run_in_thread(release.wait)

    async def main() -> None:
        async with ActorSystem() as system:
            model = await system.start(Model)
            try:
                for _ in range(2):
                    async with anyio.create_task_group() as group:
                        group.start_soon(model.predict)
                        await anyio.wait_all_tasks_blocked()
                        group.cancel_scope.cancel()
                    await anyio.wait_all_tasks_blocked()
                assert len(started) == threads
            finally:
                release.set()

    asyncio.run(main())
