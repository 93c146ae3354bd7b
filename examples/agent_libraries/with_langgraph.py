"""A graph of LangGraph as a workflow, so that no finished request or tool runs again after a crash.

pip install langgraph
python examples/agent_libraries/with_langgraph.py

The model is scripted, so the program needs no network. Copy the part "The glue" into your own program.
docs/how-to/other-agent-libraries.md explains how to use it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from tempfile import TemporaryDirectory
from typing import Annotated, Any, TypedDict

from langchain_core.language_models import BaseChatModel, FakeMessagesListChatModel
from langchain_core.messages import AIMessage, ToolCall, ToolMessage, convert_to_messages
from langchain_core.runnables import RunnableConfig, RunnableLambda
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import END, START, StateGraph, add_messages
from langgraph.prebuilt import ToolNode

from casty_trio import ClusteredActorSystem, NonRetryableError, RetryAfter, Workflow, current_workflow

# --- The glue ---

SERIALIZER = JsonPlusSerializer()


async def run_step(name: str, function: Callable[[], Awaitable[Any]], key: object) -> Any:
    async def attempt() -> tuple[str, bytes]:
        try:
            return SERIALIZER.dumps_typed(await function())
        except Exception as error:
            response: Any = getattr(error, "response", None)  # as in the errors of openai and httpx
            status = getattr(response, "status_code", None)
            if status == 429 and (seconds := response.headers.get("retry-after", "")).isdigit():
                raise RetryAfter(int(seconds)) from error
            if status in (400, 401, 403, 404):
                raise NonRetryableError(str(error)) from error
            raise

    return SERIALIZER.loads_typed(await current_workflow().step(name, attempt, replay_key=key))


def durable_node(function: Callable[..., Any]) -> Any:
    """Makes each run of a node a step."""
    runnable = RunnableLambda(function)

    async def node(state: Any, config: RunnableConfig) -> Any:
        name, path = config["metadata"]["langgraph_node"], config["metadata"]["langgraph_path"]
        return await run_step(name, partial(runnable.ainvoke, state, config), key=(path, state))

    return node


async def durable_tool_call(request: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any:
    """Makes each call of a `ToolNode` a step."""
    return await run_step(request.tool_call["name"], partial(execute, request), key=request.tool_call)


def add_durable_messages(old: Any, new: Any) -> Any:
    """Like `add_messages`, but each replay gives a message the same id."""
    messages: list[Any] = convert_to_messages(new if isinstance(new, list) else [new])
    for message in messages:
        message.id = message.id or str(current_workflow().uuid())
    return add_messages(old, messages)


async def in_own_task[T](work: Awaitable[T]) -> T:
    """The library expects a single cancellation, after which it waits for its tasks."""
    task = asyncio.ensure_future(work)
    async with current_workflow().saga() as saga:
        try:
            return await asyncio.shield(task)
        finally:
            if task.cancel():  # without a compensation, `run` can catch the library's errors
                saga.on_failure(asyncio.wait, [task])


# --- The application ---


@dataclass
class Decision:
    call_id: str
    approved: bool


class State(TypedDict):
    messages: Annotated[list[Any], add_durable_messages]


async def ask_first(request: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any:
    call = request.tool_call
    if call["name"] == "refund":
        decision = await current_workflow().receive(Decision, where={"call_id": call["id"]})  # may take days
        if not decision.approved:
            return ToolMessage("The call was not approved.", tool_call_id=call["id"])
    return await durable_tool_call(request, execute)


def build_graph(model: BaseChatModel, tools: list[Any]) -> Any:
    async def call_model(state: State) -> State:
        reply = await model.ainvoke(state["messages"])
        if usage := reply.usage_metadata:
            current_workflow().record_usage(input_tokens=usage["input_tokens"], output_tokens=usage["output_tokens"])
        return {"messages": [reply]}

    async def route(state: State) -> str:  # runs in the workflow, so it has to be async
        return "tools" if state["messages"][-1].tool_calls else END

    graph = StateGraph(State)
    graph.add_node("model", durable_node(call_model))
    graph.add_node("tools", ToolNode(tools, awrap_tool_call=ask_first))
    graph.add_edge(START, "model").add_conditional_edges("model", route).add_edge("tools", "model")
    return graph.compile()


class Support(Workflow[str, str]):
    def __init__(self, graph: Any) -> None:
        self.graph = graph

    async def run(self, question: str) -> str:
        state = await in_own_task(self.graph.ainvoke({"messages": [question]}))
        return str(state["messages"][-1].text)


async def find_order(order: int) -> str:
    """Find out where an order is."""
    return f"order {order} was lost"


def refund(order: int) -> str:
    """Pay the price of an order back."""
    print("refunding order", order)
    return "refunded"


async def main(store: str) -> None:
    model = FakeMessagesListChatModel(  # in production: ChatOpenAI(model="gpt-5", max_retries=0).bind_tools(...)
        responses=[
            AIMessage("", tool_calls=[ToolCall(name="find_order", args={"order": n}, id=f"find-{n}") for n in (17, 18)]),
            AIMessage("", tool_calls=[ToolCall(name="refund", args={"order": 17}, id="refund-17")]),
            AIMessage("I have refunded order 17."),
        ]
    )
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Support, build_graph(model, [find_order, refund]))
        support = system.workflow(Support, "ticket-1")
        await support.start("Where are my orders 17 and 18?")
        await support.send(Decision("refund-17", approved=True))
        print(await support.result())


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(f"{folder}/shop.db"))
