"""The streaming route of `docs/how-to/web-server.md`, as the page shows it."""

from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from casty_trio import Actor, Behaviors, reentrant
from casty_trio.testing import TestSystem
from tests.docs.blocks import blocks

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

PAGE = Path(__file__).parents[2] / "docs/how-to/web-server.md"


class Model(Actor):
    @reentrant
    async def tokens(self, prompt: str) -> AsyncIterator[str]:
        for word in prompt.split():
            yield word


async def test_streamed_response_tells_nginx_not_to_buffer_it(entity_system: TestSystem) -> None:
    [block] = [each for each in blocks(PAGE) if "StreamingResponse(" in each.code]
    app = FastAPI()
    module = block.create_module("guide")
    vars(module).update(app=app, Model=Model, Request=Request, StreamingResponse=StreamingResponse)
    block.run_in(module)
    entity_system.spawn(Behaviors.sharded(Model))

    async def app_with_system(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, "state": {"system": entity_system}}, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app_with_system), base_url="http://test") as http:
        response = await http.get("/chats/ann", params={"prompt": "to be"})
    assert (response.text, response.headers["X-Accel-Buffering"]) == ("tobe", "no")
