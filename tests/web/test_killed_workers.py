"""The example shop under `uvicorn --workers 3`, whose workers are killed under load."""

import json
import os
import signal
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import anyio
import httpx
import pytest

from casty_trio import ClusterClient
from examples.web_api.app import PRICES, Cart, CartChanged, OrderChanged
from tests.stores.postgres import new_database
from tests.web.server import STARTED, Server, uvicorn

pytestmark = pytest.mark.timeout(600)

WORKERS = 3
KILLS = (1, 1, 2, 1, 3)  # how many workers are killed together in each round
USERS = 8
FOLLOWERS = 2  # for each user

Event = tuple[int, str, Any]  # number, class and fields


@dataclass
class User:
    name: str
    orders: dict[str, str] = field(default_factory=dict)  # the product of each confirmed order
    followed: list[list[Event]] = field(default_factory=lambda: [[] for _ in range(FOLLOWERS)])

    def has_seen_all_shipped(self) -> bool:
        shipped = [sum(fields.get("status") == "shipped" for _, _, fields in events) for events in self.followed]
        return min(shipped) >= len(self.orders)


class Load:
    """HTTP clients that buy, and others that follow the events."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self.http = http
        self.users = [User(f"user-{number}") for number in range(USERS)]
        self.is_ending = False
        self.counts = Counter[str]()

    async def post(self, path: str, key: str) -> Any:
        """Repeat a request until it is confirmed."""
        while True:
            with suppress(httpx.TransportError):
                response = await self.http.post(path, headers={"Idempotency-Key": key})
                if response.status_code not in (503, 504):
                    assert response.status_code == 200, response.text
                    return response.json()
            self.counts["repeated requests"] += 1
            await anyio.sleep(0.1)

    async def buy(self, user: User) -> None:
        for number in count(1):
            product = list(PRICES)[number % len(PRICES)]
            assert await self.post(f"/carts/{user.name}/items/{product}", f"add-{number}") == {product: 1}
            order_id = await self.post(f"/carts/{user.name}/checkout", f"order-{number}")
            assert order_id == f"{user.name}/{number}"
            user.orders[order_id] = product
            if self.is_ending:
                assert await self.post(f"/carts/{user.name}/checkout", "order-1") == f"{user.name}/1"
                return

    async def follow(self, user: User, events: list[Event]) -> None:
        """Behave as a browser does, which gives up after any status but 200."""
        while True:
            headers = {"Last-Event-ID": str(events[-1][0])} if events else {}
            with suppress(httpx.TransportError):
                async with self.http.stream("GET", f"/carts/{user.name}/events", headers=headers) as stream:
                    assert stream.status_code == 200
                    await read_events(stream, events)
            self.counts["resumed streams"] += 1
            await anyio.sleep(0.1)

    async def wait_for_orders(self, more: int) -> None:
        """Wait until each user has so many more orders."""
        for user, goal in [(user, len(user.orders) + more) for user in self.users]:
            while len(user.orders) < goal:  # noqa: ASYNC110 - the clients know nothing of this task
                await anyio.sleep(0.02)

    async def kill_workers(self, server: Server) -> None:
        killed = 0
        for number in KILLS:
            await self.wait_for_orders(3)
            for pid in server.workers[killed : killed + number]:  # the oldest ones, so that the coordinator is among them
                os.kill(pid, signal.SIGKILL)
            killed += number
            await anyio.to_thread.run_sync(server.wait_for, STARTED, WORKERS + killed)
        await self.wait_for_orders(3)
        self.is_ending = True

    async def run(self, server: Server) -> None:
        async with anyio.create_task_group() as followers:
            async with anyio.create_task_group() as buyers:
                for user in self.users:
                    buyers.start_soon(self.buy, user)
                    for events in user.followed:
                        followers.start_soon(self.follow, user, events)
                await self.kill_workers(server)
            with anyio.move_on_after(90):  # the checks then show what is missing
                while not all(user.has_seen_all_shipped() for user in self.users):  # noqa: ASYNC110 - as above
                    await anyio.sleep(0.2)
            followers.cancel_scope.cancel()


async def read_events(stream: httpx.Response, events: list[Event]) -> None:
    fields: dict[str, str] = {}
    async for line in stream.aiter_lines():
        if line:
            name, _, fields[name] = line.partition(": ")
            continue
        if "data" in fields:
            events.append((int(fields["id"]), fields["event"], json.loads(fields["data"])))
        fields = {}


async def check(user: User, http: httpx.AsyncClient, client: ClusterClient) -> None:
    found = (await http.get("/orders", params={"user": user.name, "status": "shipped"})).json()
    assert {key: order["items"] for key, order in found.items()} == {key: {each: 1} for key, each in user.orders.items()}
    history = client.history(client.entity(Cart, user.name), CartChanged, OrderChanged)
    stored = [(number, type(event).__name__, vars(event)) async for number, event in history]
    assert user.followed == [stored] * FOLLOWERS
    carts = [fields["items"] for _, kind, fields in stored if kind == "CartChanged"]
    assert carts == [items for product in user.orders.values() for items in ({product: 1}, {})]
    changes = [(fields["order_id"], fields["status"]) for _, kind, fields in stored if kind == "OrderChanged"]
    assert sorted(changes) == sorted((key, status) for key in user.orders for status in ("open", "shipped"))


@pytest.mark.parametrize(  # CI runs `servers` for each change, and `long` only once a week
    "store", [pytest.param("sqlite", marks=pytest.mark.long), pytest.param("postgres", marks=pytest.mark.servers)]
)
def test_killed_workers_lose_and_repeat_no_order_and_no_event(tmp_path: Path, store: str) -> None:
    location = new_database() if store == "postgres" else str(tmp_path / "shop.db")

    async def main(server: Server) -> None:
        limits = httpx.Limits(max_keepalive_connections=0)  # each request may reach another worker
        async with httpx.AsyncClient(base_url=server.url, timeout=30, limits=limits) as http:
            load = Load(http)
            with anyio.fail_after(400):
                await load.run(server)
            print(sum(len(user.orders) for user in load.users), "orders,", dict(load.counts))
            assert load.counts["repeated requests"] > 0
            assert load.counts["resumed streams"] >= USERS * FOLLOWERS
            assert (await http.get("/orders", params={"status": "open"})).json() == {}
            async with ClusterClient(system_name="shop", store=location) as client:
                for user in load.users:
                    await check(user, http, client)

    with uvicorn("examples.web_api.app:app", tmp_path, store=location, workers=WORKERS) as server:
        anyio.run(main, server, backend="trio")
        server.stop()
    assert "Traceback" not in server.log
