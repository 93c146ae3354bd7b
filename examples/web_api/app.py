"""A web API that asks entities of the cluster. From the root of the checkout, with a running node:

uvicorn examples.web_api.app:app
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse

from casty_trio import ActorRef, AskError, ClusterClient, MailboxFullError
from casty_trio.errors import EncodeError, MessageTooLargeError, NotConnectedError, OverloadedError
from examples.web_api.messages import NUM_SHARDS, SHARD_TYPE, SYSTEM, AccountMessage, Deposit, GetBalance


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """One client serves all requests of the process."""
    async with ClusterClient(system_name=SYSTEM, store=os.environ.get("BANK_STORE", "bank.db")) as client:
        app.state.client = client
        yield


app = FastAPI(lifespan=lifespan)


def get_client(request: Request) -> ClusterClient:
    client: ClusterClient = request.app.state.client
    return client


Client = Annotated[ClusterClient, Depends(get_client)]


def account(client: ClusterClient, name: str) -> ActorRef[AccountMessage]:
    return client.entity_ref(SHARD_TYPE, name, num_shards=NUM_SHARDS)


@app.get("/accounts/{name}")
async def get_balance(name: str, client: Client) -> int:
    return await client.ask(account(client, name), GetBalance, timeout=5)


@app.post("/accounts/{name}/deposits")
async def deposit(name: str, amount: int, client: Client) -> int:
    balance: int = await client.ask(account(client, name), lambda reply_to: Deposit(amount, reply_to), timeout=5)
    return balance


@app.exception_handler(EncodeError)
async def report_invalid(request: Request, error: Exception) -> JSONResponse:
    """The message cannot be sent, for example because a number or a text of the user is too large."""
    return JSONResponse({"detail": str(error)}, 413 if isinstance(error, MessageTooLargeError) else 400)


@app.exception_handler(MailboxFullError)
@app.exception_handler(NotConnectedError)
@app.exception_handler(OverloadedError)
async def report_unavailable(request: Request, error: Exception) -> JSONResponse:
    """The account has not handled the request, so it is safe to repeat it."""
    return JSONResponse({"detail": str(error)}, 503, {"Retry-After": "1"})


@app.exception_handler(AskError)
async def report_missing_reply(request: Request, error: Exception) -> JSONResponse:
    """There was no reply, but a deposit may have happened. The caller has to check the balance before a repetition."""
    return JSONResponse({"detail": str(error)}, 504)
