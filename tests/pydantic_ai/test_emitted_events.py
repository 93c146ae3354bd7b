"""The delivery of emitted events depends on the name of a private context variable of pydantic-ai."""

from dataclasses import dataclass

import anyio
import pytest
from pydantic_ai import Agent, CustomEvent, RunContext

from casty_trio import Workflow
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.testing import TestSystem
from tests.pydantic_ai.scripts import Script, calls

pytestmark = pytest.mark.usefixtures("autojump_clock")


@dataclass(kw_only=True)
class SearchStarted(CustomEvent):
    attempt: int


class Search(Workflow[None, list[int]]):
    def __init__(self, agent: Agent[object, str]) -> None:
        self.agent = agent

    async def run(self, _: None) -> list[int]:
        attempts = list[int]()
        async with self.agent.iter("hello") as run:
            async for node in run:
                if Agent.is_call_tools_node(node):
                    async with node.stream(run.ctx) as events:
                        attempts += [event.attempt async for event in events if isinstance(event, SearchStarted)]
        return attempts


async def test_run_gets_only_the_events_that_are_stored_with_a_result(entity_system: TestSystem) -> None:
    """A replay does not have the events of a failed attempt, so the first run must not get them either."""
    attempts = 0

    async def search(ctx: RunContext[object]) -> None:
        nonlocal attempts
        attempts += 1
        await ctx.emit(SearchStarted(attempt=attempts))
        await anyio.sleep(1)
        if attempts == 1:
            raise ConnectionError("the index is restarting")

    agent = Agent(Script(calls("search"), "done").model, name="support", tools=[search], capabilities=[CastyDurability()])
    entity_system.serve(Search, agent)
    workflow = entity_system.workflow(Search, "a")
    await workflow.start()
    assert await workflow.result() == [2]
