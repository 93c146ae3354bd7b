"""Four processes compete for the locks of PostgreSQL, which the simulator cannot see. Every other one uses PgBouncer."""

import os
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import msgspec
import pytest
import trio
from psycopg.conninfo import conninfo_to_dict

from casty_trio import ClusterClient, Queue
from casty_trio.errors import AwaitedWorkflowCancelledError, WorkflowEndedError
from tests.stores.postgres import crash, pgbouncer, postgres_server
from tests.workflows import depot_node
from tests.workflows.depot_node import (
    CRATES,
    DELIVERIES,
    Account,
    Attempt,
    Crate,
    Delivery,
    Receipt,
    Signature,
    crates_of,
    customer_of,
)
from tests.workflows.fleet import Fleet, until_replied

CUSTOMERS: Final = ("ann", "bob", "cem", "dan", "eva", "fay", "gus", "hal")
OPEN_PER_CUSTOMER: Final = 2
SECONDS_TO_END: Final = 180

FAULT_SECONDS: Final = float(os.environ.get("CASTY_FAULT_SECONDS", "0"))
"""`nox -s faults -- workflows` sets it to five minutes."""


class Depot(Fleet):
    """The nodes and their customers.

    Attributes:
        receipts: the result of each delivery that has ended; None after a cancellation.
    """

    def __init__(self, server: Any, folder: Path, pooled: str) -> None:
        super().__init__(server, folder, depot_node, size=4)
        self.pooled = f"postgresql://?{urlencode(conninfo_to_dict(pooled))}"
        self.receipts: dict[str, Receipt | None] = {}
        self._stores = cycle((self.store, self.store, self.pooled, self.pooled))  # each with both loops
        self._is_open = True
        self._has_delivered = trio.Event()

    def arguments(self, loop: str) -> list[str]:
        return [next(self._stores), str(self.attempts), loop]

    async def operate(self, client: ClusterClient, seconds: float) -> None:
        """Order deliveries during a kill, a crash of the database and so many seconds of further faults. Await all."""
        with trio.fail_after(seconds + SECONDS_TO_END):
            async with trio.open_nursery() as nursery:
                for customer in CUSTOMERS:
                    nursery.start_soon(self._order, client, customer, nursery)
                await self._has_delivered.wait()
                await self.replace_nodes(1)
                await self.restart_database(partial(crash, self.server))
                await self.cause_faults(seconds)
                self._is_open = False

    async def _order(self, client: ClusterClient, customer: str, nursery: trio.Nursery) -> None:
        room = trio.Semaphore(OPEN_PER_CUSTOMER)
        for number in count():
            await room.acquire()
            if not self._is_open:
                return
            delivery = f"{customer}-{number:05}"
            await until_replied(partial(client.workflow(Delivery, delivery).start, customer, key=customer))
            nursery.start_soon(self._follow_up, client, delivery, (number + CUSTOMERS.index(customer)) % 3 == 0, room)

    async def _follow_up(self, client: ClusterClient, delivery: str, cancels: bool, room: trio.Semaphore) -> None:
        handle = client.workflow(Delivery, delivery)
        await trio.sleep(random.uniform(0, 3))  # so the command finds the delivery at any point
        with suppress(WorkflowEndedError):  # a call without a reply has had its effect
            await until_replied(handle.cancel if cancels else partial(handle.send, Signature()))
        if cancels:
            with pytest.raises(AwaitedWorkflowCancelledError):
                await until_replied(handle.result)
        self.receipts[delivery] = None if cancels else await until_replied(handle.result)
        self._has_delivered.set()
        room.release()


def check_limits(attempts: Sequence[Attempt], queue: Queue) -> int:
    """A workflow has a place at least from its first step to its last one. Returns the most places at one time."""
    last_attempts = {each.workflow_id: each for each in attempts}
    holders: set[str] = set()
    most = 0
    for attempt in attempts:
        holders.add(attempt.workflow_id)
        most = max(most, len(holders))
        assert len(holders) <= (queue.limit or 0), holders
        assert max(Counter(map(customer_of, holders)).values()) <= (queue.limit_per_key or 0), holders
        if attempt is last_attempts[attempt.workflow_id]:
            assert attempt.step == "last"
            holders.remove(attempt.workflow_id)
    return most


def check_order(attempts: Sequence[Attempt]) -> None:
    for customer in CUSTOMERS:
        deliveries = [each.workflow_id for each in attempts if customer_of(each.workflow_id) == customer]
        assert deliveries == sorted(deliveries)


def check_receipts(attempts: Sequence[Attempt], receipts: Mapping[str, Receipt | None]) -> None:
    """Each note has arrived once, and no step has run again after the attempt whose result counts."""
    tokens = {(each.workflow_id, each.step): each.token for each in attempts}
    assert len({each.call_id for each in attempts}) == len(tokens)
    for delivery, receipt in receipts.items():
        if receipt is not None:
            crates = crates_of(delivery)
            assert receipt == Receipt([tokens[each, "first"] for each in (delivery, *crates)], sorted(["account", *crates]))


async def check_store(client: ClusterClient, receipts: Mapping[str, Receipt | None]) -> None:
    charged = {customer: total.value async for customer, total in client.find(Account)}
    assert charged == Counter(customer_of(delivery) for delivery, receipt in receipts.items() if receipt)
    assert {info.status async for _, info in client.find(Crate)} <= {"completed", "cancelled"}
    for name in ("deliveries", "crates"):
        queue = await client.queues.info(name)
        assert (queue.queued, queue.running, queue.paused) == (0, 0, 0)


@pytest.mark.servers
@pytest.mark.timeout(FAULT_SECONDS + 2 * SECONDS_TO_END)
async def test_competing_nodes_lose_and_double_nothing_keep_limits_and_never_deadlock(tmp_path: Path) -> None:
    """F1, F2, F3, F10, J1, J2, J3."""
    with postgres_server(fsync=False) as server, pgbouncer(server.get_uri(), size=6) as pooled:
        async with (
            Depot(server, tmp_path, pooled).running() as depot,
            ClusterClient(system_name="depot", store=depot.pooled, connect_timeout=60) as client,
        ):
            await depot.operate(client, FAULT_SECONDS)
            await until_replied(partial(check_store, client, depot.receipts))
        log: str = server.log.read_text(encoding="utf-8")
    assert log.count("ready to accept connections") > depot.faults["restarts of the database"], "the log is not complete"
    assert "deadlock detected" not in log, log[log.index("deadlock detected") :][:3000]
    attempts = msgspec.json.Decoder(Attempt).decode_lines(depot.attempts.read_bytes())
    of_deliveries = [each for each in attempts if each.workflow_id in depot.receipts]
    of_crates = [each for each in attempts if each.workflow_id not in depot.receipts]
    places = [check_limits(of_deliveries, DELIVERIES), check_limits(of_crates, CRATES)]
    check_order(of_deliveries)
    check_receipts(attempts, depot.receipts)
    print(f"{len(depot.receipts)} deliveries, {len(attempts)} attempts, at most {places} places, {dict(depot.faults)}")
