"""The samples of the guides for `Actor` and for reentrant methods run as the pages show them."""

import asyncio
import logging
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from textwrap import indent
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorSystem, ApplicationError, reentrant
from tests.docs.blocks import Block, blocks

GUIDES = Path(__file__).parents[2] / "docs/how-to"
PAGES = [GUIDES / "write-an-actor.md", GUIDES / "reentrant-methods-and-streams.md"]


class Backend:
    """A model that needs one second for each answer."""

    async def answer(self, prompt: str) -> str:
        await anyio.sleep(1)
        return prompt.upper()


def block_with(text: str) -> Block:
    [block] = [each for page in PAGES for each in blocks(page) if text in each.code]
    return block


def load(block: Block) -> Any:
    """Run a block with the imports that a fragment leaves out, and return its module."""
    module = block.create_module("guide_sample")
    names: list[Any] = [Actor, ApplicationError, Backend, aclosing, anyio, reentrant]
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
