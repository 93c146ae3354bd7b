"""Transactions of all libraries start work while the processes of nodes are killed."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import count, cycle
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusterClient
from casty_trio.settings import ClientSettings
from casty_trio.sql import Outbox
from tests.helpers.long_cases import long_after
from tests.sql.booking_node import FATAL, Booking, Tally
from tests.sql.sessions import KINDS, Transaction, new_database, query, transaction

pytestmark = pytest.mark.anyio

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # the async libraries need it


@pytest.fixture
def nodes() -> Iterator[list[subprocess.Popen[bytes]]]:
    processes: list[subprocess.Popen[bytes]] = []
    yield processes
    for process in processes:
        process.kill()
        process.wait()


def start_node(database: str, loop: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", "from tests.sql.booking_node import main; main()", database, loop], cwd=ROOT
    )


class Guests:
    """Orders bookings in one transaction after the other, with each library in turn. Every third one is rolled back."""

    def __init__(self, database: str, kinds: list[str]) -> None:
        self.database, self.outbox = database, Outbox(database)
        self.committed: list[str] = []
        self._plans = cycle([(kind, commit) for kind in kinds for commit in (True, False, True)])
        self._numbers = count()
        self.round = 3 * len(kinds)

    async def order(self, opened: Transaction, name: str) -> None:
        outbox = self.outbox
        await opened.execute("INSERT INTO ordered VALUES (:name)", name=name)
        await opened.call(outbox.start_sync, outbox.start, Booking, name, name)
        await opened.call(outbox.tell_sync, outbox.tell, outbox.entity(Tally, "all").add, name)

    async def order_next(self, name: str = "") -> None:
        """An order with a name commits."""
        kind, commit = next(self._plans)
        commit = commit or bool(name)
        async with transaction(kind, self.database, commit=commit) as opened:
            await self.order(opened, name := name or f"{next(self._numbers)} {kind}")
        self.committed += [name] * commit

    async def order_round(self, first_name: str = "") -> None:
        for number in range(self.round):
            await self.order_next("" if number else first_name)
            await asyncio.sleep(0.02)  # spreads the commits over the deliveries


@pytest.mark.parametrize("dialect", long_after(1, ["postgresql", "sqlite"]))
async def test_commits_start_once_and_rollbacks_nothing_while_nodes_are_killed(
    dialect: str, nodes: list[subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    """J10, J11."""
    database = new_database(dialect, tmp_path)
    for table in ("ordered", "booked"):
        query(database, f"CREATE TABLE {table} (name text)")
    guests = Guests(database, [kind for kind in KINDS if dialect in kind])
    nodes += [start_node(database, loop) for loop in ("trio", "asyncio")]
    await guests.order_round()
    client = ClusterClient(system_name="hotel", store=database, connect_timeout=60, settings=ClientSettings(needs_node=True))
    async with client, AsyncExitStack() as late:
        await client.workflow(Booking, guests.committed[0]).result()
        if dialect == "postgresql":  # on SQLite, an open transaction excludes all others
            await guests.order(await late.enter_async_context(transaction("asyncpg postgresql", database)), "late")
            guests.committed.append("late")
        await guests.order_round(FATAL)
        with anyio.fail_after(60):
            while all(node.poll() is None for node in nodes):
                await guests.order_next()
                await asyncio.sleep(0.1)
        for node in nodes:
            node.kill()
        nodes.append(start_node(database, "trio"))
        await guests.order_round()
        with anyio.fail_after(90):
            await client.workflow(Booking, guests.committed[-1]).result()
            await late.aclose()
            results = {name: await client.workflow(Booking, name).result() for name in guests.committed}
            await guests.order_next("last")
            while "last" not in (names := await client.entity(Tally, "all").names()):  # noqa: ASYNC110 - a tell has no reply
                await asyncio.sleep(0.1)
            await client.workflow(Booking, "last").result()
            started = [name async for name, _ in client.find(Booking)]
    expected = sorted(guests.committed)
    assert [node.poll() for node in nodes] == [-signal.SIGKILL, -signal.SIGKILL, None]
    assert (sorted(names), sorted(started), results[FATAL]) == (expected, expected, False)
    for table in ("ordered", "booked"):
        assert sorted(name for (name,) in query(database, f"SELECT name FROM {table}")) == expected
