"""A workflow with an agent, for the nodes of the browser tests. Its model streams, and calls tools in parallel."""

from collections.abc import AsyncIterator

from pydantic_ai import Agent, ModelMessage, ModelRetry
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from casty_trio import Workflow
from casty_trio.pydantic_ai import CastyDurability

ANSWER = "Go to Lisbon: it has 21 degrees, and Oslo has only 4. The flight costs 180 euros."


async def respond(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    if len(messages) == 1:
        yield "I will compare the weather."
        yield {1: DeltaToolCall("weather", '{"city": "Oslo"}'), 2: DeltaToolCall("weather", '{"city": "Lisbon"}')}
    elif len(messages) < 7:
        yield {0: DeltaToolCall("flights", '{"to": "Lisbon"}' if len(messages) == 3 else '{"to": "LIS"}')}
    else:
        for word in ANSWER.split():
            yield f"{word} "


async def weather(city: str) -> dict[str, int]:
    return {"degrees": 4 if city == "Oslo" else 21}


async def flights(to: str) -> list[str]:
    if not to.isupper():
        raise ModelRetry("Use the code of the airport.")
    return ["08:15 for 180 euros"]


model = FunctionModel(stream_function=respond, model_name="small-model")
agent = Agent(model, name="planner", tools=[weather, flights], capabilities=[CastyDurability(drafts=True)])


class Trip(Workflow[str, str]):
    async def run(self, question: str) -> str:
        return (await agent.run(question)).output
