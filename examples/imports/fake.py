"""The outside services: documents, an API that allows 20 requests a second, a search index, reports, and emails.

`GET /calls` lists the requests, so that a test can check the limits from outside the workers.
"""

import os
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from fastapi import FastAPI, Request, Response
from fastapi.responses import PlainTextResponse

RATE = int(os.environ.get("API_RATE", "20"))  # requests for labels in any second


class Call(NamedTuple):
    time: float
    kind: str  # download, label, refusal, reindex, report or email
    subject: str  # a document is named `tenant/name`
    agent: str = ""  # the User-Agent of a download


def create_app(clock: Callable[[], float] = time.monotonic) -> FastAPI:
    app = FastAPI()
    calls: deque[Call] = deque(maxlen=100_000)
    accepted: deque[float] = deque(maxlen=RATE)

    @app.get("/documents/{tenant}")
    async def download(request: Request, tenant: str, name: str) -> Response:
        calls.append(Call(clock(), "download", f"{tenant}/{name}", request.headers.get("User-Agent", "")))
        return PlainTextResponse(f"{tenant}/{name}\nThe first line is the title.", 404 if "missing" in name else 200)

    @app.post("/labels")
    async def label(request: Request) -> Response:
        title, now = (await request.body()).decode(), clock()
        if len(accepted) == RATE and now - accepted[0] < 1:
            calls.append(Call(now, "refusal", title))
            return PlainTextResponse("too many requests", 429, {"Retry-After": "1"})
        accepted.append(now)
        calls.append(Call(now, "label", title))
        return PlainTextResponse(f"label of {title}")

    @app.post("/reindex")
    async def reindex(tenant: str) -> None:
        calls.append(Call(clock(), "reindex", tenant))

    @app.post("/reports")
    async def report() -> None:
        calls.append(Call(clock(), "report", ""))

    @app.post("/emails")
    async def email(import_id: str) -> None:
        calls.append(Call(clock(), "email", import_id))

    @app.get("/calls")
    async def list_calls() -> list[Call]:
        return list(calls)

    return app


app = create_app()
