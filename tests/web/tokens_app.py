"""An app whose routes stream from sharded actors. Nothing in it closes a generator that the framework has dropped."""

import gc
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from fastapi import FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from fastapi.sse import EventSourceResponse
from starlette.middleware.base import RequestResponseEndpoint

from casty_trio import Actor, Behavior, Behaviors, Call, ClusteredActorSystem, Passivation, reentrant, resource, web

counts: Counter[str] = Counter()


class Model(Actor):
    @resource
    async def counted(self) -> AsyncIterator[None]:
        counts["actors"] += 1
        yield
        counts["actors"] -= 1

    @reentrant
    async def tokens(self, size: int, pause: float) -> AsyncIterator[str]:
        counts.update(["generators", "started"])
        try:
            while True:
                yield "x" * size
                await anyio.sleep(pause)
        finally:
            counts["generators"] -= 1


def new_model(name: str) -> Behavior[Call[Model]]:
    return Behaviors.of(Model)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    logging.basicConfig(level="WARNING")
    gc.disable()  # no stream may need the collector for its end
    async with ClusteredActorSystem("chat", store=os.environ["DATABASE_URL"]) as system:
        system.spawn(Behaviors.sharded(new_model, passivation=Passivation(idle=0.5)), "models")
        yield {"system": system}


app = FastAPI(lifespan=lifespan)
web.install(app)
wrapped = FastAPI()
app.mount("/middleware", wrapped)


@wrapped.middleware("http")
async def pass_on(request: Request, call_next: RequestResponseEndpoint) -> Response:
    return await call_next(request)


@app.get("/generator/{name}")
@app.get("/events/{name}", response_class=EventSourceResponse)
async def generate(request: Request, name: str, size: int, pause: float) -> AsyncIterator[str]:
    system = request.state.system
    model = system.proxy(Model, system.entity_ref("models", name))
    async with system.stream(model.tokens, size, pause) as tokens:
        async for token in tokens:
            yield token


@app.get("/response/{name}")
@wrapped.get("/{name}")
async def respond(request: Request, name: str, size: int, pause: float) -> Response:
    return StreamingResponse(generate(request, name, size, pause))


@app.get("/counts")
async def get_counts() -> dict[str, int]:
    return {**counts, "tasks": len(anyio.get_running_tasks())}
