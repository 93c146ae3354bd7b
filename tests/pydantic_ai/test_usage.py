"""The tokens of an agent in the usage of its workflow."""

from collections.abc import AsyncIterator

import pytest
from pydantic_ai import Agent, ModelMessage, ModelResponse, RequestUsage, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from casty_trio import Workflow
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import only_on_asyncio

pytestmark = pytest.mark.anyio


async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    part = ToolCallPart("delegate") if info.function_tools and len(messages) == 1 else TextPart("done")
    return ModelResponse([part], usage=RequestUsage(input_tokens=100, output_tokens=7))


async def stream(_: list[ModelMessage], __: AgentInfo) -> AsyncIterator[str]:
    yield "two "
    yield "words"


async def delegate(ctx: RunContext[object]) -> str:
    return (await Agent(FunctionModel(respond)).run("help", usage=ctx.usage)).output


class Question(Workflow[None, tuple[int, int]]):
    def __init__(self, agent: Agent[object, str]) -> None:
        self.agent = agent

    async def run(self, _: None) -> tuple[int, int]:
        usage = (await self.agent.run("hello")).usage
        return usage.input_tokens, usage.output_tokens


async def tokens_of(system: TestSystem, agent: Agent[object, str]) -> tuple[int, int]:
    """Return the tokens that the agent has counted, after checking that its workflow has the same."""
    system.serve(Question, agent)
    question = system.workflow(Question, "a")
    await question.start()
    tokens = await question.result()
    assert (await question.info()).usage == {"input_tokens": tokens[0], "output_tokens": tokens[1]}
    return tokens


@only_on_asyncio  # outside of run, an agent needs asyncio
async def test_tokens_of_requests_and_of_an_agent_in_a_tool_count_once(entity_system: TestSystem) -> None:
    agent = Agent(FunctionModel(respond), name="a", tools=[delegate], capabilities=[CastyDurability()])
    assert await tokens_of(entity_system, agent) == (300, 21)


async def test_tokens_of_a_streamed_response_count(entity_system: TestSystem) -> None:
    agent = Agent(FunctionModel(stream_function=stream), name="a", capabilities=[CastyDurability(drafts=True)])
    assert all(await tokens_of(entity_system, agent))
