"""Models that follow a script, and a workflow that runs any agent."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, TypeAlias

from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from casty_trio import Workflow, WorkflowHandle
from casty_trio.testing import TestSystem

Turn: TypeAlias = str | Exception | list[ToolCallPart]
Body: TypeAlias = Callable[[], Awaitable[str]]


class Script:
    """Each request takes the next turn: a string, calls of tools, or an error. The last turn is repeated."""

    def __init__(self, *turns: Turn, name: str = "scripted") -> None:
        self.turns = list(turns)
        self.requests: list[list[ModelMessage]] = []
        self.model = FunctionModel(self._respond, stream_function=self._stream, model_name=name)

    async def _respond(self, messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
        self.requests.append(messages)
        turn = self.turns.pop(0) if len(self.turns) > 1 else self.turns[0]
        if isinstance(turn, Exception):
            raise turn
        return ModelResponse([TextPart(turn)] if isinstance(turn, str) else turn)

    async def _stream(self, messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
        for index, part in enumerate((await self._respond(messages, info)).parts):
            if isinstance(part, ToolCallPart):
                yield {index: DeltaToolCall(part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id)}
            elif isinstance(part, TextPart):
                yield part.content


def calls(*names: str, **arguments: object) -> list[ToolCallPart]:
    return [ToolCallPart(name, arguments) for name in names]


class Session(Workflow[None, str]):
    """Runs a body, and then waits for a day. So a test can restart it, and get the result from a replay."""

    def __init__(self, body: Body) -> None:
        self.body = body

    async def run(self, _: None) -> str:
        output = await self.body()
        await self.ctx.sleep(24 * 3600)
        return output


async def start(system: TestSystem, body: Body | Agent[Any, str]) -> WorkflowHandle[None, str]:
    async def run_agent() -> str:
        assert isinstance(body, Agent)
        return (await body.run("help")).output

    system.serve(Session, run_agent if isinstance(body, Agent) else body)
    workflow = system.workflow(Session, "s")
    await workflow.start()
    await system.settle()
    return workflow


async def replayed_result(system: TestSystem, workflow: WorkflowHandle[None, str]) -> str:
    """Let the body end, forget it, and return the result of its replay."""
    await system.advance(3600)
    await system.restart_entities()
    await system.advance(24 * 3600)
    return await workflow.result()
