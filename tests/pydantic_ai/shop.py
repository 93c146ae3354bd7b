"""A support agent for the tests of approvals and deploys. It looks an order up, refunds it, and writes a mail."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    ModelMessage,
    ModelResponse,
    RunContext,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from casty_trio import Workflow, message
from casty_trio.pydantic_ai import Answer

DAY = 24 * 60 * 60


@message("tests.pydantic_ai.Decision")
@dataclass(frozen=True)
class Decision:
    order: str
    is_approved: bool = True


class Support(Workflow[str, str]):
    def __init__(self, agent: Agent[None, str]) -> None:
        self.agent = agent

    async def run(self, order: str) -> str:
        return (await self.agent.run(order)).output


class Shop:
    """The world outside the workflow, which outlives its nodes.

    Attributes:
        effects: the calls of tools, such as ``"refund 17"``.
        requests: the number of requests that the model has got.
        questions: the order and the token of each question to a human.
    """

    def __init__(self) -> None:
        self.effects: list[str] = []
        self.requests = 0
        self.questions: list[tuple[str, str]] = []

    async def look_up(self, order: str) -> str:
        self.effects.append(f"look_up {order}")
        return "found"

    async def refund(self, order: str) -> str:
        self.effects.append(f"refund {order}")
        return "refunded"

    async def mail(self, order: str) -> str:
        self.effects.append(f"mail {order}")
        return "mailed"

    async def ask(self, _: RunContext[None], requests: DeferredToolRequests, token: str) -> None:
        self.questions.append((order_in(requests), token))

    def token(self, order: str = "17") -> str:
        return dict(self.questions)[order]

    def answer(self, order: str = "17", *, is_approved: bool = True) -> Answer:
        return Answer.of(self.token(order), DeferredToolResults(approvals={"refund-call": is_approved}))

    def model(self, plan: Sequence[str] = ("look_up", "refund", "mail"), name: str = "first") -> FunctionModel:
        """A model that calls the tools of each item of the plan in one response, and then lists their results."""

        def next_parts(messages: list[ModelMessage]) -> list[ToolCallPart] | str:
            self.requests += 1
            parts: list[Any] = [part for each in messages for part in each.parts]
            order = next(str(part.content) for part in parts if isinstance(part, UserPromptPart)).split()[-1]
            if (turn := sum(isinstance(each, ModelResponse) for each in messages)) < len(plan):
                return [ToolCallPart(tool, {"order": order}, f"{tool}-call") for tool in plan[turn].split()]
            results = [part for part in parts if isinstance(part, ToolReturnPart)]
            return ", ".join(str(part.content) if part.outcome in ("success", "denied") else "retry" for part in results)

        async def respond(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
            parts = next_parts(messages)
            return ModelResponse([TextPart(parts)] if isinstance(parts, str) else parts)

        async def stream(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
            if isinstance(parts := next_parts(messages), str):
                yield parts
            else:
                for index, call in enumerate(parts):
                    yield {index: DeltaToolCall(call.tool_name, call.args_as_json_str(), tool_call_id=call.tool_call_id)}

        return FunctionModel(respond, stream_function=stream, model_name=name)


def order_in(requests: DeferredToolRequests) -> str:
    return str([*requests.approvals, *requests.calls][0].args_as_dict()["order"])
