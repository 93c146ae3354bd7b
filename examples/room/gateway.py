"""The WebSocket gateway. It is a client of the cluster, so a deploy of the nodes closes no WebSocket. See README.md."""

import os
import re
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path

import anyio
from fastapi import FastAPI, WebSocket, WebSocketDisconnect, status
from fastapi.staticfiles import StaticFiles
from pydantic import BaseModel, Field, ValidationError
from starlette.websockets import WebSocketDisconnected

from casty_trio import ClusterClient, web
from casty_trio.cluster import with_snapshots
from casty_trio.errors import AskError
from examples.room.room import CALLER, HEARTBEAT, Caller, Change, Refused, Room, changes_of

USERS = {"ann": Caller("acme", "ann"), "bob": Caller("acme", "bob"), "eve": Caller("globex", "eve")}


def log_in(token: str) -> Caller:
    """Stands in for your login. The rooms trust its result."""
    if token not in USERS:
        raise Refused("This user is unknown.")
    return USERS[token]


class Post(BaseModel):
    id: str = Field(pattern=r"^[\w-]{1,40}$")
    text: str


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, object]]:
    async with ClusterClient(system_name="rooms", store=os.environ.get("DATABASE_URL", "rooms.db")) as client:
        yield {"client": client}


app = FastAPI(lifespan=lifespan)
web.install(app)


@app.websocket("/room")  # the id is in the query, because a browser would resolve ".." in a path
async def connect(websocket: WebSocket, room_id: str, token: str) -> None:
    await websocket.accept()  # first, because a page cannot read why a handshake was refused
    with suppress(WebSocketDisconnect, WebSocketDisconnected):  # in an outage, the page may give up before a call fails
        try:
            if not re.fullmatch(r"[\w-]{1,40}/[\w-]{1,40}", room_id):
                raise Refused("A room is called TENANT/NAME, with up to 40 letters or digits each.")
            with CALLER.set(log_in(token)):
                await serve(websocket, websocket.state.client, room_id)
        except* Refused as errors:
            await websocket.close(status.WS_1008_POLICY_VIOLATION, str(errors.exceptions[0]))
        except* AskError:  # the page connects again, and repeats its unconfirmed posts
            await websocket.close(status.WS_1013_TRY_AGAIN_LATER)


async def serve(websocket: WebSocket, client: ClusterClient, room_id: str) -> None:
    room, connection = client.proxy(Room, room_id), uuid.uuid4().hex
    await room.visit(connection)  # before the topic, which checks no tenant
    try:
        async with client.follow_topic(changes_of(room_id), Change) as changes, anyio.create_task_group() as tasks:
            tasks.start_soon(receive_posts, websocket, room)
            tasks.start_soon(stay_online, websocket, room, connection)
            async for update in with_snapshots(changes, room.snapshot):
                await websocket.send_json({"type": type(update).__name__, **asdict(update)})
            tasks.cancel_scope.cancel()
    finally:
        client.tell(room.leave, connection)


async def receive_posts(websocket: WebSocket, room: Room) -> None:
    while True:
        try:
            post = Post.model_validate_json(await websocket.receive_text())
        except ValidationError, KeyError:  # KeyError: a binary frame
            raise Refused("This post is not valid.") from None
        if 0 < len(text := post.text.strip()) <= 500:
            await room.post(post.id, text)
            await websocket.send_json({"type": "Confirmed", "id": post.id})
        else:  # without an answer, the page would repeat this post for ever
            await websocket.send_json({"type": "Rejected", "id": post.id, "reason": "A post has 1 to 500 characters."})


async def stay_online(websocket: WebSocket, room: Room, connection: str) -> None:
    """Each heartbeat tells the page that the whole way to the room works. A script cannot see the pings of a WebSocket."""
    while True:
        await anyio.sleep(HEARTBEAT)
        await room.visit(connection)
        await websocket.send_json({"type": "Heartbeat"})


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))
