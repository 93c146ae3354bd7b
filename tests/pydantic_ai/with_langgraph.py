"""The workflow of the guide for LangGraph, with the model and the tools of a `Shop`, and a graph with branches."""

import operator
from typing import Annotated, Any, TypedDict

from langchain_core.messages import AIMessage, RemoveMessage, ToolCall, ToolMessage
from langchain_core.runnables import RunnableLambda
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send

from examples.agent_libraries import with_langgraph as guide
from tests.pydantic_ai.guide import Shop


def build(shop: Shop) -> Any:
    async def model(messages: list[Any]) -> AIMessage:
        reply = await shop.request([each.text for each in messages if isinstance(each, ToolMessage)])
        usage = {"input_tokens": 10, "output_tokens": 1, "total_tokens": 11}
        if isinstance(reply, str):
            return AIMessage(reply, usage_metadata=usage)
        calls = [ToolCall(name=tool, args={"order": order}, id=call_id) for call_id, tool, order in reply]
        return AIMessage("", tool_calls=calls, usage_metadata=usage)

    async def find_order(order: int) -> str:
        """Find an order."""
        return shop.find_order(order)

    async def refund(order: int) -> str:
        """Refund an order."""
        return shop.refund(order)

    chat_model: Any = RunnableLambda(model)  # the graph calls only its `ainvoke`
    return guide.build_graph(chat_model, [find_order, refund])


class Lookups(TypedDict, total=False):
    order: int
    found: Annotated[list[str], operator.add]


class Summary(TypedDict):
    messages: Annotated[list[Any], guide.add_durable_messages]
    found: Annotated[list[str], operator.add]


def build_branches(shop: Shop) -> Any:
    """Runs a subgraph for each of two orders. Then a node removes a message by its id, and chooses the next node."""

    async def fan_out(state: Summary) -> list[Send]:
        return [Send("lookup", {"order": order}) for order in (17, 18)]

    async def find(state: Lookups) -> Lookups:
        return {"found": [shop.find_order(state["order"])]}

    async def forget(state: Summary) -> Command[Any]:
        shop.note("forget")
        return Command(update={"messages": [RemoveMessage(state["messages"][0].id)]}, goto="reply")

    async def reply(state: Summary) -> dict[str, Any]:
        shop.note("reply")
        return {"messages": [("ai", f"{len(state['messages'])} messages; {'; '.join(state['found'])}")]}

    lookup = StateGraph(Lookups).add_node("find", guide.durable_node(find)).add_edge(START, "find").compile()
    graph = StateGraph(Summary).add_node("lookup", lookup)
    graph.add_node("forget", guide.durable_node(forget)).add_node("reply", guide.durable_node(reply))
    return graph.add_conditional_edges(START, fan_out).add_edge("lookup", "forget").compile()


def build_with_sync_edge() -> Any:
    graph = StateGraph(Summary).add_node("reply", guide.durable_node(lambda state: {}))
    return graph.add_conditional_edges(START, lambda state: "reply").compile()
