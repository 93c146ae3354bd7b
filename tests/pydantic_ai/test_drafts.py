"""The text of a response reaches readers while the request runs."""

from collections.abc import AsyncIterable, AsyncIterator
from typing import Any

import anyio
import pytest
from pydantic_ai import Agent, AgentStreamEvent, ModelMessage, RunContext
from pydantic_ai.models.function import AgentInfo, FunctionModel

from casty_trio import Topic
from casty_trio.pydantic_ai import DRAFTS, CastyDurability, Draft, follow_drafts
from casty_trio.testing import TestSystem
from tests.pydantic_ai.scripts import Script, Session, calls, replayed_result, start

pytestmark = pytest.mark.usefixtures("autojump_clock")


class Writer:
    """A model whose tokens and failures the test gives it, one by one. None ends the response."""

    def __init__(self) -> None:
        self._tokens, self._next_tokens = anyio.create_memory_object_stream[str | Exception | None](10)

    def write(self, token: str | Exception | None) -> None:
        self._tokens.send_nowait(token)

    async def start(self, system: TestSystem, **options: Any) -> None:
        durability = CastyDurability[object](**{"drafts": True, **options})
        agent = Agent(FunctionModel(stream_function=self._stream), name="writer", capabilities=[durability])

        async def body() -> str:
            return (await agent.run("write")).output

        system.serve(Session, body)
        await system.workflow(Session, "s").start()

    def close(self) -> None:
        self._tokens.close()
        self._next_tokens.close()

    async def _stream(self, _: list[ModelMessage], __: AgentInfo) -> AsyncIterator[str]:
        while (token := await self._next_tokens.receive()) is not None:
            if isinstance(token, Exception):
                raise token
            yield token


@pytest.fixture
def writer(request: pytest.FixtureRequest) -> Writer:
    request.addfinalizer((result := Writer()).close)  # noqa: PT021 - shorter
    return result


async def read_until(drafts: AsyncIterator[Draft], text: str) -> Draft:
    with anyio.fail_after(100):
        while (draft := await anext(drafts)).text != text:
            pass
    return draft


@pytest.mark.anyio
async def test_reader_gets_the_text_before_the_response_ends(entity_system: TestSystem, writer: Writer) -> None:
    async with follow_drafts(entity_system.pubsub, "s") as drafts:
        await writer.start(entity_system)
        writer.write("Hello")
        await read_until(drafts, "Hello")
        for token in (", world", None):
            writer.write(token)
        await read_until(drafts, "Hello, world")


async def test_reader_that_comes_while_the_model_is_silent_gets_the_text(entity_system: TestSystem, writer: Writer) -> None:
    await writer.start(entity_system, drafts=lambda _: "room")
    async with follow_drafts(entity_system.pubsub, "room") as drafts:
        writer.write("Hello")
        await read_until(drafts, "Hello")
    async with follow_drafts(entity_system.pubsub, "room") as drafts:
        assert (await anext(drafts)).text == "Hello"
    writer.write(None)


async def test_failed_attempt_withdraws_its_text(entity_system: TestSystem, writer: Writer) -> None:
    async with follow_drafts(entity_system.pubsub, "s") as drafts:
        await writer.start(entity_system)
        writer.write("Helo")
        first = await read_until(drafts, "Helo")
        writer.write(ConnectionError())
        assert (await read_until(drafts, "")).attempt == first.attempt
        for token in ("Hello", None):
            writer.write(token)
        assert (await read_until(drafts, "Hello")).attempt > first.attempt


async def test_late_draft_of_an_old_attempt_is_left_out(entity_system: TestSystem) -> None:
    async with follow_drafts(entity_system.pubsub, "s") as drafts:
        for attempt, text in [(2, "new"), (1, "old"), (2, "newer")]:
            entity_system.pubsub.publish(Topic[Draft](f"{DRAFTS}s"), Draft("writer", "run", 1, attempt, text))
        assert [(await anext(drafts)).text for _ in range(2)] == ["new", "newer"]


async def test_handler_of_the_program_gets_each_event_once_beside_the_drafts(entity_system: TestSystem) -> None:
    kinds = list[str]()

    async def handle(_: RunContext[object], events: AsyncIterable[AgentStreamEvent]) -> None:
        kinds.extend([event.event_kind async for event in events])

    async def search() -> None: ...

    durability = CastyDurability[object](drafts=True, event_stream_handler=handle)
    agent = Agent(Script(calls("search"), "done").model, name="support", tools=[search], capabilities=[durability])
    async with follow_drafts(entity_system.pubsub, "s") as drafts:
        await replayed_result(entity_system, await start(entity_system, agent))
        await read_until(drafts, "done")
    assert (kinds.count("function_tool_call"), kinds.count("part_start")) == (1, 2)
