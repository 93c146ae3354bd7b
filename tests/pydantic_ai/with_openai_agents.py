"""The workflow of the guide for the OpenAI Agents SDK, with the model and the tools of a `Shop`."""

from typing import Any

from agents import Agent, Model, ModelResponse, Usage
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tool_context import ToolContext

from examples.agent_libraries import with_openai_agents as guide
from tests.pydantic_ai.guide import Shop


class ShopModel(Model):
    def __init__(self, shop: Shop) -> None:
        self.shop = shop

    async def get_response(self, system_instructions: str | None, input: Any, *args: Any, **kwargs: Any) -> ModelResponse:  # noqa: A002 - the name in the SDK
        reply = await self.shop.request([item["output"] for item in input if item.get("type") == "function_call_output"])
        output = (
            [assistant_message(reply)]
            if isinstance(reply, str)
            else [function_call(tool, {"order": order}, call_id=call_id) for call_id, tool, order in reply]
        )
        return ModelResponse(output, Usage(input_tokens=10, output_tokens=1), None)

    def stream_response(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError


def build(shop: Shop, model: Model | None = None) -> Agent:
    async def find_order(context: ToolContext, order: int) -> str:
        return shop.find_order(order)

    def refund(context: ToolContext, order: int) -> str:
        return shop.refund(order)

    tools: list[Any] = [guide.durable_tool(find_order), guide.durable_tool(refund, needs_approval=True)]
    return Agent("support", model=guide.DurableModel("support", model or ShopModel(shop)), tools=tools)


def build_team(shop: Shop) -> Agent:
    """One agent hands off to a second, which has the agent of `build` as its tool. Their models reply only once."""
    manager = ScriptedModel([[function_call("ask", {"input": "Where?"}, call_id="ask")], [assistant_message("done")]])
    second = Agent("manager", model=guide.DurableModel("manager", manager), tools=[build(shop).as_tool("ask", "Ask.")])
    desk = ScriptedModel([[function_call("transfer_to_manager", {}, call_id="transfer")]])
    return Agent("desk", model=guide.DurableModel("desk", desk), handoffs=[second])
