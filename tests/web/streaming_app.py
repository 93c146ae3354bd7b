"""An app with a stream and metrics. Its entities reply with the content of the file `version` at their worker's start."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from casty_trio import ClusteredActorSystem, Entity, web

VERSION = Path("version").read_text(encoding="utf-8")


class Cart(Entity[None]):
    async def version(self) -> str:
        return VERSION


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[dict[str, object]]:
    async with ClusteredActorSystem("shop", store=os.environ["DATABASE_URL"]) as system:
        system.serve(Cart)
        await system.wait_for(int(os.environ.get("MEMBERS", "1")), timeout=90)
        print("the worker is ready", flush=True)
        yield {"system": system}
    print(f"the system of version {VERSION} has ended", flush=True)


async def versions(request: Request) -> Response:
    return JSONResponse(sorted({await request.state.system.entity(Cart, str(n)).version() for n in range(10)}))


async def events(request: Request) -> Response:
    return web.event_stream(request, request.state.system.entity(Cart, "0"), str)


app = Starlette(routes=[Route("/versions", versions), Route("/events", events)], lifespan=lifespan)
app.mount("/admin", web.admin_app())
