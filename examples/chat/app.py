"""The web API of the chat. Each worker is a node, and all workers with the same store form one cluster. See README.md."""

import os
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import anyio
import httpx2
from fastapi import Body, Depends, FastAPI, Request, Response
from fastapi.staticfiles import StaticFiles
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from casty_trio import ClusteredActorSystem, web
from casty_trio.pydantic_ai import follow_drafts
from casty_trio.settings import WorkflowSettings
from examples.chat.agent import REPLY_TIME, Conversation, Line, NotFound, Tenant, Turn, create_agent

DATABASE_URL = os.environ.get("DATABASE_URL", "chat.db")
MODEL = os.environ.get("OPENAI_MODEL", "fake")
MODEL_URL = os.environ.get("OPENAI_BASE_URL", "http://127.0.0.1:8001/v1")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    settings = WorkflowSettings(stop_timeout=REPLY_TIME + 10)  # a node that leaves finishes its replies
    async with (
        AsyncOpenAI(base_url=MODEL_URL, api_key=os.environ.get("OPENAI_API_KEY", "none"), max_retries=0) as client,
        httpx2.AsyncClient(base_url=os.environ.get("TOOLS_URL", "http://127.0.0.1:8001/tools")) as tools,
    ):
        # This imports modules and blocks the loop, so it runs before the node joins its cluster.
        agent = create_agent(OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=client)), tools)
        async with ClusteredActorSystem("chat", store=DATABASE_URL, settings=settings) as system:
            system.serve(Tenant)
            system.serve(Conversation)
            system.serve(Turn, agent)
            yield {"system": system}


async def get_system(request: Request) -> ClusteredActorSystem:
    system: ClusteredActorSystem = request.state.system
    return system


System = Annotated[ClusteredActorSystem, Depends(get_system)]
Text = Annotated[str, Body()]

app = FastAPI(lifespan=lifespan)
web.install(app, statuses={NotFound: 404})  # a Conflict gets 409


@app.post("/{tenant}/chats")
async def create(system: System, tenant: str, title: str) -> str:
    chat = uuid.uuid4().hex
    await system.entity(Conversation, f"{tenant}/{chat}").create(title)
    return chat


@app.get("/{tenant}/chats")
async def chats(system: System, tenant: str) -> dict[str, object]:
    titles = {key.partition("/")[2]: chat.title async for key, chat in system.find(Conversation, prefix=f"{tenant}/")}
    return {"spent": await system.entity(Tenant, tenant).spent(), "chats": titles}


@app.get("/{tenant}/chats/{chat}")
async def read(system: System, tenant: str, chat: str) -> dict[str, object]:
    conversation, draft = system.entity(Conversation, f"{tenant}/{chat}"), None
    if await conversation.phase() == "model":  # drafts are not stored, so wait for the next one
        async with follow_drafts(system.pubsub, f"{tenant}/{chat}") as drafts:
            with anyio.move_on_after(1.5):
                draft = await anext(drafts, None)
    lines = [line async for _, line in system.history(conversation, Line)]
    phase = lines[-1].phase if lines else "idle"
    return {"phase": phase, "lines": lines, "partial": draft.text if draft and phase == "model" else ""}


@app.get("/{tenant}/chats/{chat}/stream")
async def stream(system: System, tenant: str, chat: str, request: Request) -> Response:
    drafts = follow_drafts(system.pubsub, f"{tenant}/{chat}")
    return web.event_stream(request, system.entity(Conversation, f"{tenant}/{chat}"), Line, live=drafts)


@app.post("/{tenant}/chats/{chat}/messages", status_code=202)
async def post(system: System, tenant: str, chat: str, text: Text, request_id: Text) -> None:
    await system.entity(Conversation, f"{tenant}/{chat}", idempotency_key=request_id).post(text)


@app.post("/{tenant}/chats/{chat}/approvals/{call_id}")
async def decide(system: System, tenant: str, chat: str, call_id: str, approved: bool) -> None:
    await system.entity(Conversation, f"{tenant}/{chat}").decide(call_id, None if approved else "denied")


@app.delete("/{tenant}/chats/{chat}")
async def delete(system: System, tenant: str, chat: str) -> None:
    await system.entity(Conversation, f"{tenant}/{chat}").delete()


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))
