"""Tenants and conversations are entities. Each turn of the agent is a workflow."""

import os
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Literal

import httpx2
from openai import AsyncOpenAI
from openai.types.chat import ChatCompletionMessageParam
from openai.types.chat.chat_completion_message_function_tool_call_param import Function

from casty_trio import ApplicationError, Entity, StepFailedError, Workflow, step

MODEL = os.environ.get("OPENAI_MODEL", "fake")
TOKEN_BUDGET = int(os.environ.get("TOKEN_BUDGET", "100000"))  # for each tenant
CALLS_PER_MINUTE = 60  # for each tenant
APPROVAL_TIME = timedelta(days=1)
ANSWER_TIME = 600  # seconds
TOOLS = {"weather": "Tells the weather at the user's place.", "refund": "Refunds the user's last order."}
NEEDS_APPROVAL = {"refund"}

Phase = Literal["idle", "model", "approval", "tool"]


class NotFound(ApplicationError):
    """The conversation does not exist."""


class Conflict(ApplicationError):
    """The request does not fit the phase of the conversation."""


class OverLimit(ApplicationError):
    """The tenant may not call the model now."""


@dataclass
class ToolCall:
    id: str
    name: str
    arguments: str


@dataclass
class Line:
    """The event of a conversation."""

    role: Literal["user", "assistant", "tool", "system"]  # the model does not get the lines of the system
    content: str
    phase: Phase  # begins with this line
    call: ToolCall | None = None
    tokens: int = 0


@dataclass
class Draft:
    """The answer so far. It is not stored. It has the whole text, so the next draft makes up for a lost one."""

    position: int  # the number of lines before it
    text: str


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
    turn_id: str = ""
    awaited_call: str | None = None  # the id of the tool call that waits for an approval


class Conversation(Entity[Chat]):
    """Its id is `tenant/name`. Its lines are events, so the state stays small."""

    async def create(self, title: str) -> None:
        self.state.title = title

    async def phase(self) -> Phase:
        if self.state.title is None:
            raise NotFound
        return self.state.phase

    async def post(self, text: str) -> None:
        if await self.phase() != "idle":
            raise Conflict("the last turn has not ended")
        self.state.turn_id = f"{self.ctx.id}/{self.ctx.call_id}"
        self.ctx.tell(self.ctx.workflow(Turn, self.state.turn_id).start, self.ctx.id)  # stored together with the line
        await self.add(Line("user", text, "model"))

    async def add(self, line: Line) -> None:
        await self.phase()  # a deleted conversation stays deleted
        self.state.phase = line.phase
        self.ctx.emit(line)
        if line.phase == "approval" and line.call:
            self.state.awaited_call = line.call.id
            # The timer is here, and not in the turn, so that a late approval is refused instead of ignored.
            self.ctx.schedule("approval", APPROVAL_TIME, self.decide, line.call.id, "approval timed out")

    async def decide(self, call_id: str, refusal: str | None) -> None:
        if await self.phase() != "approval" or call_id != self.state.awaited_call:
            raise Conflict("this call does not wait for an approval")
        self.ctx.unschedule("approval")
        self.ctx.tell(self.ctx.workflow(Turn, self.state.turn_id).send, Decision(refusal))
        await self.add(Line("system", refusal or "approved", "tool"))

    async def delete(self) -> None:
        if await self.phase() != "idle":
            self.ctx.tell(self.ctx.workflow(Turn, self.state.turn_id).cancel)
        self.ctx.delete()


# --- The workflow: `run` decides, and steps act ---------------------------------------------------------------------------


class Turn(Workflow[str, None], retention=60):  # its journal has the answers, which must not outlive a deletion for long
    """Calls the model and its tools until there is an answer. The argument is the id of the conversation."""

    def __init__(self, model: AsyncOpenAI, tools: httpx2.AsyncClient) -> None:
        self.model = model
        self.tools = tools

    async def run(self, chat_id: str) -> None:
        chat = self.ctx.entity(Conversation, chat_id)
        try:
            while (answer := await self.answer(chat_id)).call:
                await chat.add(answer)
                await chat.add(Line("tool", await self.use_tool(answer.call, answer.phase), "model", answer.call))
        except (OverLimit, StepFailedError) as error:
            answer = Line("system", str(error), "idle")
        await chat.add(answer)

    async def answer(self, chat_id: str) -> Line:
        tenant = self.ctx.entity(Tenant, chat_id.partition("/")[0])
        await tenant.admit()
        answer = await self.call_model(chat_id)
        await tenant.charge(answer.tokens)  # takes effect exactly once
        return answer

    async def use_tool(self, call: ToolCall, phase: Phase) -> str:
        if phase == "approval" and (refusal := (await self.ctx.receive(Decision)).refusal):
            return refusal
        try:
            return await self.call_tool(call)
        except StepFailedError as error:
            return str(error)

    @step(attempts=3, timeout=ANSWER_TIME, on_failure="raise")  # the user gets the error, and may ask again
    async def call_model(self, chat_id: str) -> Line:
        lines = [line async for _, line in self.ctx.system.history(self.ctx.entity(Conversation, chat_id), Line)]
        async with self.model.chat.completions.stream(
            model=MODEL,
            messages=[to_message(line) for line in lines if line.role != "system"],
            tools=[{"type": "function", "function": {"name": name, "description": text}} for name, text in TOOLS.items()],
            parallel_tool_calls=False,
            stream_options={"include_usage": True},
        ) as stream:
            async for event in stream:
                if event.type == "content.delta":
                    self.ctx.system.pubsub.publish(f"drafts/{chat_id}", Draft(len(lines), event.snapshot))
            completion = await stream.get_final_completion()
        message, tokens = completion.choices[0].message, completion.usage.total_tokens if completion.usage else 0
        calls = [ToolCall(call.id, call.function.name, call.function.arguments) for call in message.tool_calls or ()]
        phase: Phase = "idle" if not calls else "approval" if calls[0].name in NEEDS_APPROVAL else "tool"
        return Line("assistant", message.content or "", phase, calls[0] if calls else None, tokens)

    @step(attempts=3, timeout=30, on_failure="raise")  # the model gets the error
    async def call_tool(self, call: ToolCall) -> str:
        if call.name not in TOOLS:  # the model has made the name up
            return "there is no such tool"
        response = await self.tools.post(call.name, content=call.arguments, headers={"Idempotency-Key": self.ctx.call_id})
        return response.raise_for_status().text


def to_message(line: Line) -> ChatCompletionMessageParam:
    if line.role == "user":
        return {"role": "user", "content": line.content}
    if line.call is None:
        return {"role": "assistant", "content": line.content}
    if line.role == "tool":
        return {"role": "tool", "tool_call_id": line.call.id, "content": line.content}
    function: Function = {"name": line.call.name, "arguments": line.call.arguments}
    return {"role": "assistant", "tool_calls": [{"id": line.call.id, "type": "function", "function": function}]}
