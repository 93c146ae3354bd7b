"""An agent of the OpenAI Agents SDK as a workflow, so that no finished request or tool runs again after a crash.

pip install openai-agents
python examples/agent_libraries/with_openai_agents.py

The model is scripted, so the program needs no network. Copy the part "The glue" into your own program.
docs/how-to/other-agent-libraries.md explains how to use it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial, wraps
from tempfile import TemporaryDirectory
from typing import Any

from agents import Agent, FunctionTool, Model, ModelBehaviorError, ModelResponse, RunConfig, Runner, Usage, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tool_context import ToolContext
from openai import APIStatusError
from openai.types.responses import Response
from pydantic import TypeAdapter

from casty_trio import ApplicationError, ClusteredActorSystem, NonRetryableError, RetryAfter, Workflow, current_workflow

# --- The glue ---

USAGE = TypeAdapter(Usage)


class DurableModel(Model):
    """Makes each request to a model a step with this name."""

    def __init__(self, name: str, model: Model) -> None:
        self.name, self.model = name, model

    def get_default_model_settings(self) -> Any:
        return self.model.get_default_model_settings()

    async def get_response(
        self,
        system_instructions: str | None,
        input: Any,  # noqa: A002 - the SDK passes it by this name
        *args: Any,
        **kwargs: Any,
    ) -> ModelResponse:
        async def request() -> tuple[list[dict[str, Any]], bytes, str | None]:
            try:
                response = await self.model.get_response(system_instructions, input, *args, **kwargs)
            except APIStatusError as error:
                if error.status_code == 429 and (seconds := error.response.headers.get("retry-after", "")).isdigit():
                    raise RetryAfter(int(seconds)) from error
                if error.status_code in (400, 401, 403, 404):
                    raise NonRetryableError(str(error)) from error
                raise
            usage = response.usage
            current_workflow().record_usage(input_tokens=usage.input_tokens, output_tokens=usage.output_tokens)
            output = [item.to_dict(mode="json", warnings=False) for item in response.output]
            return output, USAGE.dump_json(usage), response.response_id

        output, usage, response_id = await current_workflow().step(self.name, request, replay_key=input)
        return ModelResponse(Response.construct(output=output).output, USAGE.validate_json(usage), response_id)

    def stream_response(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError("use Runner.run in a workflow")


def durable_tool(function: Callable[..., Any], **options: Any) -> FunctionTool:
    """Like `function_tool`, but each call is a step. The first parameter of the function is a `ToolContext`."""

    @wraps(function)
    async def call(context: ToolContext, *args: Any, **kwargs: Any) -> Any:
        bound = partial(function, context, *args, **kwargs)
        return await current_workflow().step(
            function.__name__, bound, replay_key=(context.tool_call_id, context.tool_arguments)
        )

    def tell_model(context: object, error: Exception) -> str:
        if not isinstance(error, ApplicationError | ModelBehaviorError):
            raise error
        return f"Error: {error}"

    return function_tool(call, failure_error_function=tell_model, **options)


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


class Support(Workflow[str, str]):
    def __init__(self, agent: Agent) -> None:
        self.agent = agent

    async def run(self, question: str) -> str:
        config = RunConfig(tracing_disabled=True)
        result = await in_own_task(Runner.run(self.agent, question, run_config=config))
        while result.interruptions:
            state = result.to_state()
            for call in result.interruptions:
                decision = await self.ctx.receive(Decision, where={"call_id": call.call_id})  # may take days
                if decision.approved:
                    state.approve(call)
                else:
                    state.reject(call)
            result = await in_own_task(Runner.run(self.agent, state, run_config=config))
        return str(result.final_output)


async def find_order(context: ToolContext, order: int) -> str:
    return f"order {order} was lost"


def refund(context: ToolContext, order: int) -> str:  # a plain function runs in a thread
    print("refunding order", order)
    return "refunded"


async def main(store: str) -> None:
    model = ScriptedModel(  # in production: OpenAIResponsesModel("gpt-5", AsyncOpenAI(max_retries=0))
        [
            [function_call("find_order", {"order": n}, call_id=f"find-{n}") for n in (17, 18)],
            [function_call("refund", {"order": 17}, call_id="refund-17")],
            [assistant_message("I have refunded order 17.")],
        ]
    )
    agent = Agent(
        "support",
        model=DurableModel("support", model),
        tools=[durable_tool(find_order), durable_tool(refund, needs_approval=True)],
    )
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Support, agent)
        support = system.workflow(Support, "ticket-1")
        await support.start("Where are my orders 17 and 18?")
        await support.send(Decision("refund-17", approved=True))
        print(await support.result())


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(f"{folder}/shop.db"))
