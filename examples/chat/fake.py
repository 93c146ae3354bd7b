"""A small server with the streaming API of OpenAI, and with the tools of the chat.

Its model calls each tool whose name is in the message, counts for "count to 80", and repeats anything else.
"""

import json
import re
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any

import anyio
from fastapi import FastAPI, Header, Request, Response
from fastapi.responses import PlainTextResponse, StreamingResponse

USAGE = {"prompt_tokens": 4, "completion_tokens": 6, "total_tokens": 10}


def deltas(request: dict[str, Any]) -> list[dict[str, Any]]:
    """The pieces of the reply to a request."""
    role, text = request["messages"][-1]["role"], request["messages"][-1]["content"]
    names = [tool["function"]["name"] for tool in request.get("tools", ())]
    if role == "tool":
        reply = f"The result is: {text}."
    elif functions := [{"name": name, "arguments": "{}"} for name in names if name in text.lower()]:
        return [
            {"tool_calls": [{"index": index, "id": f"call_{uuid.uuid4().hex}", "type": "function", "function": function}]}
            for index, function in enumerate(functions)
        ]
    elif found := re.search(r"count to (\d{1,4})", text.lower()):
        reply = " ".join(str(number + 1) for number in range(int(found[1])))
    else:
        reply = f"You said: {text}"
    return [{"content": word} for word in re.findall(r"\s*\S+", reply)]


def chunk(*choices: dict[str, Any], **more: Any) -> str:
    body = {"id": "fake", "object": "chat.completion.chunk", "created": 0, "model": "fake", "choices": choices, **more}
    return f"data: {json.dumps(body)}\n\n"


def create_app(seconds_per_word: float = 0.1) -> FastAPI:
    app = FastAPI()
    prompts: list[tuple[str, str]] = []
    refunds: list[str] = []
    last_messages: list[object] = []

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
        last_messages[:] = body["messages"]
        return StreamingResponse(stream(body), media_type="text/event-stream")

    @app.get("/tools/weather")
    async def weather() -> Response:
        return PlainTextResponse("sunny, 21 °C")

    @app.post("/tools/refund")
    async def refund(idempotency_key: Annotated[str, Header()]) -> Response:
        refunds.append(idempotency_key)
        return PlainTextResponse("refunded €19.90")

    @app.get("/calls")
    async def calls() -> dict[str, object]:
        """The model and the last message of each request, all messages of the last request, and the keys of refunds."""
        return {"model": prompts, "messages": last_messages, "refunds": refunds}

    return app


app = create_app()
