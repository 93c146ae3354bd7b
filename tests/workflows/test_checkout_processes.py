"""Three processes on PostgreSQL run checkouts, while they are killed and the database is restarted.

For five minutes instead of one, run it with ``CHECKOUT_SECONDS=300 pytest -s -o faulthandler_timeout=0``.
"""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, Final, TypeVar, get_args

import msgspec
import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.errors import AskError, WorkflowEndedError
from tests.stores.postgres import crash, postgres_server, query
from tests.workflows.checkout_node import Approval, Attempt, Checkout, Order, Plan, Shipment, Stock, Till

T = TypeVar("T")

ROOT: Final = Path(__file__).parents[2]
SECONDS: Final = float(os.environ.get("CHECKOUT_SECONDS", "60"))
ORDERS_PER_SECOND: Final = 5
SECONDS_BETWEEN_FAULTS: Final = (6, 12)
SECONDS_TO_END: Final = 180
ITEMS: Final = ("piano", "flute", "drum", "harp")
STATUSES: Final[dict[Plan, str]] = {"plain": "completed", "approved": "completed", "cancelled": "cancelled"}
"""The status in which an order has to end. Orders with other plans fail."""


class Shop:
    """The database and the processes of the nodes, which run on each event loop in turn."""

    def __init__(self, server: Any, folder: Path) -> None:
        self.server = server
        self.store: str = server.get_uri()
        self.attempts = folder / "attempts"
        self.log = folder / "nodes.log"
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.faults: Counter[str] = Counter()
        self._loops = cycle(("trio", "asyncio"))

    def start_nodes(self) -> None:
        program = "import sys, tests.workflows.checkout_node as node; node.main(*sys.argv[1:])"
        with self.log.open("ab") as log:
            while len(self.nodes) < 3:
                command = [sys.executable, "-c", program, self.store, str(self.attempts), next(self._loops)]
                self.nodes.append(subprocess.Popen(command, cwd=ROOT, stderr=log))

    def kill(self, number: int) -> None:
        for node in random.sample(self.nodes, number):
            node.kill()
            node.wait()
            self.nodes.remove(node)

    async def replace_nodes(self, number: int) -> None:
        assert [node.poll() for node in self.nodes] == [None] * 3, f"a node has ended by itself; see {self.log}"
        self.kill(number)
        self.faults["killed nodes"] += number
        await trio.sleep(random.uniform(0, 2))
        self.start_nodes()

    async def restart_database(self, stop: Callable[[], None]) -> None:
        await trio.to_thread.run_sync(stop)
        self.faults["restarts of the database"] += 1
        await trio.sleep(random.uniform(0, 3))
        await trio.to_thread.run_sync(self.server.ensure_postgres_running)

    async def cause_faults(self, end: float) -> None:
        """The last fault is a kill at `end`, so that it leaves workflows behind that get no more messages."""
        kill_one = partial(self.replace_nodes, 1)
        stop_database = partial(self.restart_database, self.server.stop)
        crash_database = partial(self.restart_database, partial(crash, self.server))
        for fault in cycle((kill_one, crash_database, kill_one, stop_database, kill_one, partial(self.replace_nodes, 3))):
            await trio.sleep_until(min(end, trio.current_time() + random.uniform(*SECONDS_BETWEEN_FAULTS)))
            if trio.current_time() >= end:
                break
            await fault()
        await kill_one()


@contextmanager
def open_shop(folder: Path) -> Generator[Shop]:
    with postgres_server(fsync=False) as server:
        shop = Shop(server, folder)
        try:
            shop.start_nodes()
            yield shop
        finally:
            shop.kill(len(shop.nodes))


async def until_answered(call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except AskError:
            await trio.sleep(1)


async def place_order(client: ClusterClient, order_id: str, order: Order) -> None:
    checkout = client.workflow(Checkout, order_id)
    await until_answered(partial(checkout.start, order))
    if order.plan in ("approved", "cancelled"):
        await trio.sleep(random.uniform(0, 8))
        with suppress(WorkflowEndedError):  # a call without an answer has had its effect
            await until_answered(checkout.cancel if order.plan == "cancelled" else partial(checkout.send, Approval()))


async def place_orders(client: ClusterClient, shop: Shop) -> dict[str, Order]:
    orders: dict[str, Order] = {}
    end = trio.current_time() + SECONDS
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shop.cause_faults, end)
        while trio.current_time() < end:
            order_id = f"order-{len(orders)}"
            plan = random.choice(get_args(Plan))
            orders[order_id] = Order(random.choice(ITEMS), random.randint(1, 5), random.randint(1, 1000), plan)
            nursery.start_soon(place_order, client, order_id, orders[order_id])
            await trio.sleep(1 / ORDERS_PER_SECOND)
    return orders


async def wait_for_the_ends(client: ClusterClient) -> dict[str, str]:
    """The statuses of checkouts and shipments, when none runs or the time is over. `find` wakes no workflow."""

    async def statuses() -> dict[str, str]:
        checkouts = {order_id: info.status async for order_id, info in client.find(Checkout)}
        return checkouts | {shipment_id: info.status async for shipment_id, info in client.find(Shipment)}

    end = trio.current_time() + SECONDS_TO_END
    while "running" in (found := await until_answered(statuses)).values() and trio.current_time() < end:  # noqa: ASYNC110 - no event announces it
        await trio.sleep(2)
    return found


def expected_statuses(orders: dict[str, Order]) -> dict[str, str]:
    shipped = [order_id for order_id, order in orders.items() if order.plan in ("plain", "approved", "undeliverable")]
    statuses = {order_id: STATUSES.get(order.plan, "failed") for order_id, order in orders.items()}
    return statuses | {f"{order_id}/shipment": "completed" for order_id in shipped}


def check_steps(attempts: list[Attempt], store: str) -> int:
    """Check that the journal has the outcome of each step's last attempt, and of no earlier one. Returns the steps."""
    events = b"".join(event for (event,) in query(store, "SELECT event FROM casty_event"))
    finished = {token.decode() for token in re.findall(rb"token-[0-9a-f]{32}", events)}
    steps: defaultdict[tuple[str, str], list[Attempt]] = defaultdict(list)
    for attempt in attempts:
        steps[attempt.order_id, attempt.step].append(attempt)
    for of_step in steps.values():
        assert [attempt for attempt in of_step if attempt.token in finished] == of_step[-1:], of_step
        assert len({attempt.call_id for attempt in of_step}) == 1, of_step
    return len(steps)


async def check_stock_and_money(client: ClusterClient, sold: list[Order], attempts: list[Attempt]) -> None:
    taken = {item: stock.value async for item, stock in client.find(Stock)}
    booked = {item: till.value async for item, till in client.find(Till)}
    assert taken == {item: sum(order.count for order in sold if order.item == item) for item in ITEMS}
    assert booked == {item: sum(order.total for order in sold if order.item == item) for item in ITEMS}
    assert sum({attempt.call_id: attempt.amount for attempt in attempts}.values()) == sum(booked.values())


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(SECONDS + 2 * SECONDS_TO_END)
async def test_checkouts_end_and_add_up_while_nodes_are_killed_and_the_database_restarts(tmp_path: Path) -> None:
    with open_shop(tmp_path) as shop:
        async with ClusterClient(system_name="shop", store=shop.store, connect_timeout=60) as client:
            orders = await place_orders(client, shop)
            last_message = trio.current_time()
            assert await wait_for_the_ends(client) == expected_statuses(orders), f"see {shop.log}"
            seconds = trio.current_time() - last_message

            attempts = msgspec.json.Decoder(Attempt).decode_lines(shop.attempts.read_bytes())
            steps = check_steps(attempts, shop.store)
            sold = [order for order in orders.values() if STATUSES.get(order.plan) == "completed"]
            await check_stock_and_money(client, sold, attempts)
    assert not re.search(r"failed, and (goes on|stops)", shop.log.read_text(encoding="utf-8")), f"see {shop.log}"
    print(f"{len(orders)} orders, {len(attempts)} attempts of {steps} steps, {dict(shop.faults)}, end after {seconds:.0f} s")
