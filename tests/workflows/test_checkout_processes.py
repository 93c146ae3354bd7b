"""Three processes on PostgreSQL run checkouts, while they are killed, the database restarts, and a release is rolled out."""

import json
import random
import re
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, Final, get_args

import msgspec
import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._workflows.records import JournalEntry, decode_record
from casty_trio.errors import WorkflowEndedError
from tests.stores.postgres import postgres_server, query
from tests.workflows import checkout_node
from tests.workflows.checkout_node import (
    Approval,
    Attempt,
    Checkout,
    Order,
    PatchedCheckout,
    Plan,
    Shipment,
    Stock,
    Till,
    UnpatchedCheckout,
)
from tests.workflows.fleet import ROOT, SECONDS_BETWEEN_FAULTS, Fleet, until_replied

ORDERS_PER_SECOND: Final = 5
MAX_RUNNING: Final = 40
"""Checkouts that run, without those that wait for the rollout. So a slow machine gets fewer orders."""
SECONDS_TO_END: Final = 180
ITEMS: Final = ("piano", "flute", "drum", "harp")
PLANS: Final[tuple[Plan, ...]] = get_args(Plan)
SOLD: Final[tuple[str, ...]] = ("plain", "preordered", "approved")
SHIPMENTS: Final[dict[str, str]] = dict.fromkeys(SOLD, "completed") | {"undeliverable": "failed", "cancelled": "cancelled"}
"""The status in which the shipment of an order has to end, and so does the order. Orders without a shipment fail."""


class Shop(Fleet):
    def __init__(self, server: Any, folder: Path) -> None:
        super().__init__(server, folder, checkout_node, size=3)
        self.release: type[Checkout] = Checkout
        self.named_by_check: set[str] = set()
        self.is_rolled_out = trio.Event()

    def arguments(self, loop: str) -> list[str]:
        return [self.store, str(self.attempts), loop, self.release.__name__]

    async def check(self, release: type[Checkout]) -> dict[str, str]:
        """Run `workflows check`, and return the reasons by the ids of the workflows."""
        arguments = ["workflows", "check", f"{checkout_node.__name__}:{release.__name__}", "--store", self.store, "--json"]
        command = [sys.executable, "-m", "casty_trio", *arguments]
        done = await trio.run_process(command, cwd=ROOT, capture_stdout=True, check=False)
        reasons = {each["id"]: each["reason"] for each in json.loads(done.stdout)["workflows"]}
        assert done.returncode == (1 if reasons else 0)
        return reasons

    async def wait_for_the_first_orders(self) -> None:
        """Until the rollout, one of them stays before the place of the new step, and the other one behind it."""
        while True:
            unfinished = await trio.to_thread.run_sync(unfinished_checkouts, self.store)
            if "order-0" in unfinished and "quote" in unfinished.get("order-1", ()):
                return
            await trio.sleep(0.5)

    async def check_releases(self) -> None:
        """Kill all nodes first, so that the journals stand still, with checkouts at every point."""
        await self.kill(3)
        reasons = await self.check(UnpatchedCheckout)
        assert await self.check(PatchedCheckout) == {}
        self.named_by_check = set(reasons)
        unfinished = unfinished_checkouts(self.store)
        assert self.named_by_check == {order_id for order_id, names in unfinished.items() if "quote" in names}
        assert "screen" in reasons["order-1"]  # a checkout that was cancelled meanwhile wants its clean-up instead
        assert [reason for reason in reasons.values() if "quote" not in reason or "patched" not in reason] == []
        await self.start_nodes()

    async def roll_out(self) -> None:
        self.release = PatchedCheckout
        for node in list(self.nodes):
            node.terminate()
            assert await node.wait() == 0, f"see {self.log}"
            self.nodes.remove(node)
            await self.start_nodes()
        self.is_rolled_out.set()

    async def operate(self, seconds: float) -> None:
        """The last fault is a kill, so that it leaves workflows behind that get no more messages."""
        await self.cause_faults(seconds / 2)
        await self.wait_for_the_first_orders()
        await self.check_releases()
        await self.roll_out()
        await self.cause_faults(seconds / 2 - SECONDS_BETWEEN_FAULTS[1])
        await self.kill(1)


@asynccontextmanager
async def open_shop(folder: Path) -> AsyncGenerator[Shop]:
    with postgres_server(fsync=False) as server:
        async with Shop(server, folder).running() as shop:
            yield shop


def unfinished_checkouts(store: str) -> dict[str, set[str]]:
    """The names of the stored operations of each checkout that has not ended. This needs no node, and no replay."""
    unfinished = "kind = 'Checkout' AND state IS NOT NULL AND outcome IS NULL"
    names = defaultdict[str, set[str]](set)
    for order_id, entries in query(
        store, f"SELECT id, j.entries FROM casty_run JOIN casty_journal j ON run = number WHERE {unfinished}"
    ):
        for entry in msgspec.msgpack.decode(entries, type=list[bytes]):
            names[order_id].update(operation.name for operation in decode_record(JournalEntry, entry).opened)
    return names


async def follow_up(client: ClusterClient, order_id: str, order: Order, may_approve: trio.Event | None) -> None:
    checkout = client.workflow(Checkout, order_id)
    await trio.sleep(random.uniform(0, 5))
    if order.plan == "cancelled":
        for _ in range(2):  # the second call often meets the compensations, and must not change them
            with suppress(WorkflowEndedError):
                await until_replied(checkout.cancel)
            await trio.sleep(random.uniform(0, 1))
    elif order.plan in ("preordered", "approved"):
        if may_approve is not None:
            await may_approve.wait()
        with suppress(WorkflowEndedError):  # a call without a reply has had its effect
            await until_replied(partial(checkout.send, Approval()))


async def place_orders(client: ClusterClient, shop: Shop, seconds: float) -> dict[str, Order]:
    """Place orders while the shop is operated. Half of the orders that need an approval get it only after the rollout."""
    orders: dict[str, Order] = {}
    held: set[str] = set()

    async def count_running() -> int:
        running = {order_id async for order_id, _ in client.find(Checkout, status="running")}
        return len(running if shop.is_rolled_out.is_set() else running - held)

    async def place(order_id: str) -> None:
        await until_replied(partial(client.workflow(Checkout, order_id).start, orders[order_id]))
        await follow_up(client, order_id, orders[order_id], shop.is_rolled_out if order_id in held else None)

    async def place_all() -> None:
        for number, plan in enumerate(cycle(PLANS)):
            while plan == PLANS[0] and await until_replied(count_running) > MAX_RUNNING:  # noqa: ASYNC110 - no event announces it
                await trio.sleep(1)
            order_id = f"order-{number}"
            if plan in ("preordered", "approved") and number // len(PLANS) % 2 == 0:
                held.add(order_id)
            orders[order_id] = Order(random.choice(ITEMS), random.randint(1, 5), random.randint(1, 1000), plan)
            customers.start_soon(place, order_id)
            await trio.sleep(1 / ORDERS_PER_SECOND)

    async with trio.open_nursery() as customers, trio.open_nursery() as opening_hours:
        opening_hours.start_soon(place_all)
        await shop.operate(seconds)
        opening_hours.cancel_scope.cancel()
    return orders


async def wait_for_the_ends(client: ClusterClient) -> dict[str, str]:
    """The statuses of checkouts and shipments, when none runs or the time is over. `find` wakes no workflow."""

    async def statuses() -> dict[str, str]:
        checkouts = {order_id: info.status async for order_id, info in client.find(Checkout)}
        return checkouts | {shipment_id: info.status async for shipment_id, info in client.find(Shipment)}

    end = trio.current_time() + SECONDS_TO_END
    while True:
        found = await until_replied(statuses)
        if {"queued", "running", "paused"}.isdisjoint(found.values()) or trio.current_time() >= end:
            return found
        await trio.sleep(1)


def expected_statuses(orders: dict[str, Order], found: dict[str, str]) -> dict[str, str]:
    """An order that is cancelled early has no shipment."""
    statuses = {order_id: SHIPMENTS.get(order.plan, "failed") for order_id, order in orders.items()}
    for order_id, order in orders.items():
        if order.plan in SHIPMENTS and (order.plan != "cancelled" or f"{order_id}/shipment" in found):
            statuses[f"{order_id}/shipment"] = SHIPMENTS[order.plan]
    return statuses


def check_steps(attempts: list[Attempt], store: str, orders: dict[str, Order]) -> int:
    """Check that the journal has the outcome of each step's last attempt, and of no earlier one. Returns the steps."""
    journals = b"".join(entries for (entries,) in query(store, "SELECT entries FROM casty_journal"))
    finished = {token.decode() for token in re.findall(rb"token-[0-9a-f]{32}", journals)}
    steps: defaultdict[tuple[str, str], list[Attempt]] = defaultdict(list)
    for attempt in attempts:
        steps[attempt.workflow_id, attempt.step].append(attempt)
    for (workflow_id, name), of_step in steps.items():
        is_cancelled = orders[workflow_id.removesuffix("/shipment")].plan == "cancelled"
        may_be_cancelled = name.startswith("quote") or (is_cancelled and name in ("screen", "label", "pack"))
        stored = [attempt for attempt in of_step if attempt.token in finished]
        assert stored == of_step[-1:] or (may_be_cancelled and not stored), of_step
        assert len({attempt.call_id for attempt in of_step}) == 1, of_step
    assert len({attempt.call_id for attempt in attempts}) == len(steps)
    return len(steps)


def check_clean_ups(attempts: list[Attempt], statuses: dict[str, str]) -> None:
    """Check that each shipment without success was unpacked before its order was refunded."""
    places = {(attempt.workflow_id, attempt.step): place for place, attempt in enumerate(attempts)}
    for workflow_id, status in statuses.items():
        if workflow_id.endswith("/shipment") and status != "completed":
            assert places[workflow_id, "unpack"] < places[workflow_id.removesuffix("/shipment"), "refund"], workflow_id


def check_new_step(attempts: list[Attempt], shop: Shop) -> None:
    """The first order has waited before the place of the new step, and those that `workflows check` has named behind it."""
    screened = {attempt.workflow_id for attempt in attempts if attempt.step == "screen"}
    assert "order-0" in screened
    assert not screened & shop.named_by_check


async def check_stock_and_money(client: ClusterClient, sold: list[Order], attempts: list[Attempt]) -> None:
    taken = {item: stock.value async for item, stock in client.find(Stock)}
    booked = {item: till.value async for item, till in client.find(Till)}
    assert taken == {item: sum(order.count for order in sold if order.item == item) for item in ITEMS}
    assert booked == {item: sum(order.total for order in sold if order.item == item) for item in ITEMS}
    assert sum({attempt.call_id: attempt.amount for attempt in attempts}.values()) == sum(booked.values())


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seconds", [4, pytest.param(300, marks=pytest.mark.long)], ids=["short", "five minutes"])
async def test_checkouts_end_and_add_up_through_kills_restarts_and_a_rollout(tmp_path: Path, seconds: float) -> None:
    async with (
        open_shop(tmp_path) as shop,
        ClusterClient(system_name="shop", store=shop.store, connect_timeout=60) as client,
    ):
        orders = await place_orders(client, shop, seconds)
        last_message = trio.current_time()
        statuses = await wait_for_the_ends(client)
        assert statuses == expected_statuses(orders, statuses), f"see {shop.log}"
        waited = trio.current_time() - last_message

        attempts = msgspec.json.Decoder(Attempt).decode_lines(shop.attempts.read_bytes())
        steps = check_steps(attempts, shop.store, orders)
        check_clean_ups(attempts, statuses)
        check_new_step(attempts, shop)
        await check_stock_and_money(client, [order for order in orders.values() if order.plan in SOLD], attempts)
    assert not re.search(r"failed, and (goes on|stops)", shop.log.read_text(encoding="utf-8")), f"see {shop.log}"
    print(f"{len(orders)} orders, {len(attempts)} attempts of {steps} steps, {dict(shop.faults)}, end after {waited:.0f} s")
    print(f"workflows check has named {len(shop.named_by_check)} checkouts")
