"""Sends requests to the shop, and prints the responses. It needs no web server."""

import os
import tempfile
from pathlib import Path

import anyio
import httpx
from starlette.types import Receive, Scope, Send

from examples.web_api.app import app, lifespan


async def show(http: httpx.AsyncClient, method: str, path: str, key: str | None = None) -> None:
    response = await http.request(method, path, headers={"Idempotency-Key": key} if key else {})
    print(method, f"{path} (key {key})" if key else path, response.status_code, response.text)


async def main() -> None:
    async with lifespan(app) as state:

        async def with_state(scope: Scope, receive: Receive, send: Send) -> None:  # as a web server does
            await app({**scope, "state": state}, receive, send)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(with_state), base_url="http://shop") as http:
            await show(http, "POST", "/carts/ann/items/tea", "a")
            await show(http, "POST", "/carts/ann/items/tea", "a")
            await show(http, "POST", "/carts/ann/items/honey", "a")
            await show(http, "POST", "/carts/ann/items/gold")
            await show(http, "POST", "/carts/ann/checkout", "b")
            await show(http, "POST", "/carts/ann/checkout", "b")
            await show(http, "POST", "/carts/ann/checkout", "c")
            while not (await http.get("/orders")).json():  # noqa: ASYNC110 - the cart has told the order, which follows soon
                await anyio.sleep(0.01)
            await show(http, "GET", "/orders?status=open")
            await show(http, "POST", "/orders/ann/1/cancel")
            await show(http, "POST", "/orders/ann/1/cancel")
            await show(http, "GET", "/orders?status=open")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["DATABASE_URL"] = str(Path(folder, "shop.db"))
        anyio.run(main, backend=os.environ.get("CASTY_LOOP", "trio"))
