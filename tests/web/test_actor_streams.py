"""L27: a route of a real web server streams from a sharded actor, and its browsers disconnect."""

import re
import socket
import struct
from pathlib import Path
from random import Random

import httpx
import pytest
import trio

from tests.web.server import PATIENCE, web_server
from tests.web.test_servers import SERVERS

pytestmark = pytest.mark.servers

COMMANDS = {"uvicorn": "uvicorn --no-access-log --port {port}", "hypercorn on trio": SERVERS["hypercorn on trio"]}
BROWSERS = 20
QUERIES = ["size=10&pause=0", "size=10&pause=0.01", "size=10&pause=3600", "size=100000&pause=0"]
"""Generators that are fast, slow and idle, and one that has large items."""


async def disconnect(port: int, route: str, rng: Random) -> None:
    """Send a request, read some of its response or nothing, and close or reset the connection."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        if rng.random() < 0.5:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await stream.send_all(f"GET /{route}/{rng.randrange(50)}?{rng.choice(QUERIES)} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
        if rng.random() < 0.8:
            while b"xxx" not in (chunk := await stream.receive_some()):
                assert chunk, "the response has no item"
        with trio.move_on_after(rng.uniform(0, rng.choice((0.002, 0.05, 0.2)))):
            if rng.random() < 0.3:
                await trio.sleep_forever()
            while True:
                assert await stream.receive_some()


async def run_browsers(port: int, route: str, disconnects: int) -> None:
    async def browse(rng: Random) -> None:
        for _ in range(disconnects // BROWSERS):
            await disconnect(port, route, rng)

    async with trio.open_nursery() as nursery:
        for seed in range(BROWSERS):
            nursery.start_soon(browse, Random(seed))


@pytest.mark.parametrize("name", COMMANDS)
def test_disconnects_leave_no_generator_task_or_actor_and_log_no_error(tmp_path: Path, name: str) -> None:
    with (
        web_server(f"{COMMANDS[name]} tests.web.tokens_app:app", tmp_path) as server,
        httpx.Client(base_url=server.url, timeout=PATIENCE, headers={"Connection": "close"}) as http,
    ):
        before = server.get(http, "/counts").json()

        def is_clean() -> bool:
            counts = http.get("/counts").json()
            return bool(counts["generators"] == counts["actors"] == 0 and counts["tasks"] <= before["tasks"])

        trio.run(run_browsers, server.port, "response", 1000)
        assert http.get("/counts").json()["started"] > 500
        # These routes keep their dropped generators in reference cycles.
        for route in ("middleware", "generator"):
            trio.run(run_browsers, server.port, route, 200)
        assert not re.search("Traceback|ERROR|Exception", server.log)
        trio.run(run_browsers, server.port, "events", 200)
        server.wait_until(is_clean, "generators, actors or tasks are left")
        server.stop()
    # For server-sent events, FastAPI raises this error also without an actor.
    assert set(re.findall(r"\w+Error\b", server.log)) <= {"BrokenResourceError"}
    assert "ERROR:casty" not in server.log
