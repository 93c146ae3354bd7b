"""An app whose system fails when a request asks for it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from casty_trio import ActorContext, ActorSystem, Behaviors, Directive, OneForOneStrategy, web


def fail(ctx: ActorContext[str], message: str) -> None:
    raise RuntimeError(message)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with ActorSystem() as system:
        escalate = OneForOneStrategy(decider=lambda error: Directive.escalate)
        yield {"actor": system.spawn(Behaviors.supervise(Behaviors.receive(fail), escalate))}


app = FastAPI(lifespan=lifespan)
web.install(app)


@app.post("/failure")
async def cause_failure(request: Request) -> None:
    request.state.actor.tell("the disk is on fire")
