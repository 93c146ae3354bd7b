"""Tenants and conversations are entities. Each turn is a workflow that runs an agent of pydantic-ai."""

import os
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Literal
from urllib.parse import quote

import httpx2
import pydantic_ai as ai
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models import Model

from casty_trio import ApplicationError, Entity, Workflow, WorkflowHandle, current_workflow
from casty_trio.errors import StepFailedError
from casty_trio.pydantic_ai import CastyDurability

TOKEN_BUDGET = int(os.environ.get("TOKEN_BUDGET", "100000"))  # for each tenant
CALLS_PER_MINUTE = 60  # for each tenant
APPROVAL_TIME = timedelta(days=1)
REPLY_TIME = 600  # seconds
NEEDS_APPROVAL = {"refund"}

Phase = Literal["idle", "model", "approval", "tool"]


class NotFound(ApplicationError):
    """The conversation does not exist."""


class Conflict(ApplicationError):
    """The request does not fit the phase of the conversation."""


class OverLimit(ApplicationError):
    """The tenant may not call the model now."""


@dataclass
class Line:
    """The event of a conversation."""

    role: Literal["user", "assistant", "tool", "system"]  # the model does not get the lines of the system
    content: str
    phase: Phase  # the phase that the conversation enters with this line
    call: ai.ToolCallPart | None = None


@dataclass
class Decision:
    refusal: str | None  # None approves the call


# --- Entities: each method is a transaction -------------------------------------------------------------------------------


@dataclass
class Usage:
    spent: int = 0
    recent_calls: list[datetime] = field(default_factory=list)


class Tenant(Entity[Usage]):
    async def admit(self) -> None:
        recent = [time for time in self.state.recent_calls if self.ctx.now() - time < timedelta(minutes=1)]
        if self.state.spent >= TOKEN_BUDGET:
            raise OverLimit("over budget")
        if len(recent) >= CALLS_PER_MINUTE:
            raise OverLimit("rate limit")
        self.state.recent_calls = [*recent, self.ctx.now()]

    async def charge(self, tokens: int) -> None:
        self.state.spent += tokens

    async def spent(self) -> int:
        return self.state.spent


@dataclass
class Chat:
    title: str | None = None  # None until it is created
    phase: Phase = "idle"
    turns: int = 0
    awaited_call: str | None = None  # the id of the tool call that waits for an approval


class Conversation(Entity[Chat]):
    """One conversation, with the id `tenant/name`. Its lines are events, so the state stays small."""

    async def create(self, title: str) -> None:
        self.state.title = title

    async def phase(self) -> Phase:
        if self.state.title is None:
            raise NotFound
        return self.state.phase

    async def post(self, text: str) -> None:
        if await self.phase() != "idle":
            raise Conflict("the last turn has not ended")
        self.state.turns += 1
        self.ctx.tell(self._turn().start, text)  # stored together with the line
        await self.add(Line("user", text, "model"))

    async def add(self, line: Line) -> None:
        await self.phase()  # a deleted conversation stays deleted
        self.state.phase = line.phase
        self.ctx.emit(line)
        if line.phase == "approval" and line.call:
            self.state.awaited_call = line.call.tool_call_id
            # The timer is here, and not in the turn, so that a late approval is refused instead of ignored.
            self.ctx.schedule("approval", APPROVAL_TIME, self.decide, line.call.tool_call_id, "approval timed out")

    async def decide(self, call_id: str, refusal: str | None) -> None:
        if await self.phase() != "approval" or call_id != self.state.awaited_call:
            raise Conflict("this call does not wait for an approval")
        self.ctx.unschedule("approval")
        self.ctx.tell(self._turn().send, Decision(refusal))
        await self.add(Line("system", refusal or "approved", "tool"))

    async def delete(self) -> None:
        if await self.phase() != "idle":
            self.ctx.tell(self._turn().cancel)
        self.ctx.delete()

    def _turn(self) -> WorkflowHandle[str, None]:
        return self.ctx.workflow(Turn, f"{self.ctx.id}/{self.state.turns}")


# --- The workflow, and its agent, whose `deps` is the id of the conversation -----------------------------------------------


class Turn(Workflow[str, None], retention=60):  # its journal has the replies, which must not outlive a deletion for long
    def __init__(self, agent: ai.Agent[str]) -> None:
        self.agent = agent

    async def run(self, question: str) -> None:
        chat_id, _, number = self.ctx.id.rpartition("/")
        try:
            result = await self.agent.run(question, deps=chat_id, run_id=number)  # drafts have the run_id
            line = Line("assistant", result.output, "idle")
        except (OverLimit, StepFailedError, ai.AgentRunError) as error:
            line = Line("system", str(error), "idle")
        await self.ctx.entity(Conversation, chat_id).add(line)


def create_agent(model: Model, services: httpx2.AsyncClient) -> ai.Agent[str]:
    async def weather() -> str:
        """Tells the weather at the user's place."""
        return (await services.get("weather")).raise_for_status().text

    async def refund() -> str:
        """Refunds the user's last order."""
        headers = {"Idempotency-Key": quote(current_workflow().id)}  # one for each turn: the model may repeat a failed call
        return (await services.post("refund", headers=headers)).raise_for_status().text

    durability = CastyDurability[str](
        requests={"attempts": 3, "timeout": REPLY_TIME, "on_failure": "raise"},  # the user gets the error
        tools={"attempts": 3, "timeout": 30, "on_failure": "raise"},  # the model gets the error
        drafts=lambda ctx: ctx.deps,
        history=earlier_turns,
    )
    tools = ai.FunctionToolset[str]([weather, refund], id="tools", sequential=True)  # a conversation has one phase at a time
    return ai.Agent(model, name="chat", deps_type=str, toolsets=[tools], capabilities=[hooks, durability])


async def earlier_turns(ctx: ai.RunContext[str]) -> list[ai.ModelMessage]:
    """Load the earlier turns. This runs in the step of each request, so they are not copied into the journal."""
    lines = [line async for _, line in current_workflow().system.history(chat_of(ctx), Line)]
    start_of_turn = max(number for number, line in enumerate(lines) if line.role == "user")
    messages: list[ai.ModelMessage] = []
    for line in lines[:start_of_turn]:
        if line.role == "user":
            messages.append(ai.ModelRequest([ai.UserPromptPart(line.content)]))
        elif line.role == "assistant" and line.content:
            messages.append(ai.ModelResponse([ai.TextPart(line.content)]))
        elif line.role == "tool" and (call := line.call):  # providers refuse a call that has no result
            messages.append(ai.ModelResponse([call]))
            messages.append(ai.ModelRequest([ai.ToolReturnPart(call.tool_name, line.content, call.tool_call_id)]))
    return messages


def chat_of(ctx: ai.RunContext[str]) -> Conversation:
    return current_workflow().entity(Conversation, ctx.deps)


# Hooks are a part of the workflow's `run`. So they can wait for days, and their calls of entities take effect exactly once.
hooks = Hooks[str]()


@hooks.on.model_request
async def use_model(ctx: ai.RunContext[str], *, request_context: Any, handler: Any) -> ai.ModelResponse:
    tenant = current_workflow().entity(Tenant, ctx.deps.partition("/")[0])
    await tenant.admit()
    response: ai.ModelResponse = await handler(request_context)
    await tenant.charge(response.usage.total_tokens)
    if response.text and response.tool_calls:  # `Turn` adds the final reply
        await chat_of(ctx).add(Line("assistant", response.text, "model"))
    return response


@hooks.on.tool_execute
async def use_tool(ctx: ai.RunContext[str], *, call: ai.ToolCallPart, args: Any, handler: Any, **_: Any) -> str:
    phase: Phase = "approval" if call.tool_name in NEEDS_APPROVAL else "tool"
    await chat_of(ctx).add(Line("assistant", "", phase, call))
    refusal = (await current_workflow().receive(Decision)).refusal if phase == "approval" else None
    try:
        result = refusal or str(await handler(args))
    except StepFailedError as error:
        result = str(error)
    await chat_of(ctx).add(Line("tool", result, "model", call))
    return result
