"""A small server with the streaming API of OpenAI, and with the tools of the chat.

Its model calls a tool if the message contains the name of one, counts for "count to 80", and repeats anything else.
"""

import json
import re
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any

import anyio
from fastapi import FastAPI, Header, Request, Response
from fastapi.responses import PlainTextResponse, StreamingResponse

RESULTS = {"weather": "sunny, 21 °C", "refund": "refunded €19.90"}
USAGE = {"prompt_tokens": 4, "completion_tokens": 6, "total_tokens": 10}


def deltas(request: dict[str, Any]) -> list[dict[str, Any]]:
    """The pieces of the answer to a request."""
    role, text = request["messages"][-1]["role"], request["messages"][-1]["content"]
    names = [tool["function"]["name"] for tool in request.get("tools", ())]
    if role == "tool":
        answer = f"The result is: {text}."
    elif name := next((name for name in names if name in text.lower()), None):
        call = {
            "index": 0,
            "id": f"call_{uuid.uuid4().hex}",
            "type": "function",
            "function": {"name": name, "arguments": ""},
        }
        return [{"tool_calls": [part]} for part in (call, {"index": 0, "function": {"arguments": "{}"}})]
    elif found := re.search(r"count to (\d{1,4})", text.lower()):
        answer = " ".join(str(number + 1) for number in range(int(found[1])))
    else:
        answer = f"You said: {text}"
    return [{"content": word} for word in re.findall(r"\s*\S+", answer)]


def chunk(*choices: dict[str, Any], **more: Any) -> str:
    body = {"id": "fake", "object": "chat.completion.chunk", "created": 0, "model": "fake", "choices": choices, **more}
    return f"data: {json.dumps(body)}\n\n"


def create_app(seconds_per_word: float = 0.1) -> FastAPI:
    app = FastAPI()
    prompts: list[tuple[str, str]] = []
    tool_calls: list[tuple[str, str]] = []

    async def stream(request: dict[str, Any]) -> AsyncIterator[str]:
        yield chunk({"index": 0, "delta": {"role": "assistant"}})
        for delta in (pieces := deltas(request)):
            await anyio.sleep(seconds_per_word)
            yield chunk({"index": 0, "delta": delta})
        reason = "tool_calls" if any("tool_calls" in delta for delta in pieces) else "stop"
        yield chunk({"index": 0, "delta": {}, "finish_reason": reason})
        yield chunk(usage=USAGE)
        yield "data: [DONE]\n\n"

    @app.post("/v1/chat/completions")
    async def complete(request: Request) -> Response:
        body = await request.json()
        prompts.append((body["model"], body["messages"][-1]["content"]))
        return StreamingResponse(stream(body), media_type="text/event-stream")

    @app.post("/tools/{name}")
    async def call_tool(name: str, idempotency_key: Annotated[str, Header()]) -> Response:
        tool_calls.append((name, idempotency_key))
        return PlainTextResponse(RESULTS[name])

    @app.get("/calls")
    async def calls() -> dict[str, object]:
        """The calls so far: the name and the last message for a model, the name and the key for a tool."""
        return {"model": prompts, "tools": tool_calls}

    return app


app = create_app()
