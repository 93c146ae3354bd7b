"""The pool of `docs/how-to/reentrant-methods-and-streams.md` and a job queue lose nothing when callers are cancelled.

The loan of a connection also commits or rolls back its transaction, as the page says.
"""

import sqlite3
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from textwrap import indent
from typing import Any, TypeAlias

import anyio
import pytest
from anyio.lowlevel import checkpoint
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, reentrant
from casty_trio.errors import ActorFailedError
from casty_trio.testing import ActorFailures, Simulation, simulate
from tests.actors.objects.desks import Caller
from tests.docs.blocks import Block, blocks
from tests.helpers.event_loops import long_on_asyncio
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node

PAGE = Path(__file__).parents[2] / "docs/how-to/reentrant-methods-and-streams.md"

Check: TypeAlias = Callable[[Caller, Any], Awaitable[None]]


@dataclass(frozen=True)
class Token:
    """A value that the pool can lend to another process, unlike a connection of sqlite3."""

    name: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        pass


class JobQueue(Actor):
    def __init__(self) -> None:
        self._jobs: deque[str] = deque()
        self._available = anyio.Semaphore(0)

    async def put(self, job: str) -> None:
        self._jobs.append(job)
        self._available.release()

    @reentrant
    async def jobs(self) -> AsyncIterator[str]:
        while True:
            await self._available.acquire()
            job = self._jobs.popleft()
            try:
                yield job
            except BaseException:
                await self.put(job)  # has no checkpoint, so it works in a cancelled task
                raise


def block_of_pool() -> Block:
    [block] = [each for each in blocks(PAGE) if each.code.startswith("class Connections(")]
    return block


def pool_class(connection_class: type = Token) -> Any:
    block = block_of_pool()
    module = block.create_module("guide")
    vars(module).update(
        Actor=Actor, AsyncIterator=AsyncIterator, Connection=connection_class, anyio=anyio, reentrant=reentrant
    )
    replace(block, code=block.code.partition("\n\n\n")[0]).run_in(module)  # without the code of its caller
    return module.Connections


async def cancel_at_each_point(use: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Cancel three competing callers after each number of steps, and at each moment of their first round trips."""
    points = [(millisecond / 1000, turns) for millisecond in (0, 5) for turns in range(20)]
    for seconds, turns in [*points, *[(moment / 2000, 0) for moment in range(40)]]:
        async with anyio.create_task_group() as group:
            for _ in range(3):
                group.start_soon(use)
            await anyio.sleep(seconds)
            for _ in range(turns):
                await checkpoint()
            group.cancel_scope.cancel()


async def check_connections(caller: Caller, pool: Any) -> None:
    in_use: set[Token] = set()

    async def use() -> None:
        async with caller.stream(pool.lend) as loan:
            async for connection in loan:
                assert connection not in in_use
                in_use.add(connection)
                try:
                    await anyio.sleep(0.005)
                finally:
                    in_use.remove(connection)

    await cancel_at_each_point(use)
    with anyio.fail_after(1):
        async with caller.stream(pool.lend) as first, caller.stream(pool.lend) as second:
            assert {await anext(first), await anext(second)} == {Token("a"), Token("b")}


async def check_jobs(caller: Caller, queue: Any) -> None:
    """A job may run twice, if its worker is cancelled before it confirms the job."""
    added: set[str] = set()
    done: set[str] = set()

    async def work() -> None:
        added.add(name := str(len(added)))
        caller.tell(queue.put, name)
        async with caller.stream(queue.jobs) as jobs:
            async for name in jobs:
                await anyio.sleep(0.005)
                done.add(name)

    await cancel_at_each_point(work)
    with anyio.move_on_after(5):
        await work()
    assert done == added


each_recipe = pytest.mark.parametrize(
    ("cls", "args", "check"),
    [(pool_class(), [Token("a"), Token("b")], check_connections), (JobQueue, [], check_jobs)],
    ids=["pool", "queue"],
)


@long_on_asyncio
@each_recipe
@pytest.mark.anyio
async def test_cancelled_local_callers_lose_nothing(
    cls: Any, args: list[object], check: Check, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """L27."""
    async with ActorSystem() as system:
        await check(system, await system.start(cls, *args))
    assert caplog.messages == []


@each_recipe
def test_cancelled_callers_in_a_client_lose_nothing(
    cls: Any, args: list[object], check: Check, caplog: pytest.LogCaptureFixture
) -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, client_of(sim) as client:
            a.client_receptionist().register_service((await a.start(cls, *args, name="lender")).ref)
            await check(client, client.proxy(cls, client.service_ref("/lender")))
        assert caplog.messages == []

    simulate(scenario, seed=1)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript(
            "PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON;"
            "CREATE TABLE orders (item TEXT PRIMARY KEY, part_of TEXT REFERENCES orders DEFERRABLE INITIALLY DEFERRED)"
        )
        yield connection


def committed_items(folder: Path) -> list[str]:
    with closing(sqlite3.connect(folder / "shop.db")) as other:
        return [item for (item,) in other.execute("SELECT item FROM orders")]


async def start_pool(system: ActorSystem, database: sqlite3.Connection) -> Any:
    return await system.start(pool_class(sqlite3.Connection), database)


async def borrow(
    system: ActorSystem, pool: Any, use: Callable[[sqlite3.Connection], Awaitable[None]], end: str = ""
) -> None:
    """Run the borrower of the page. ``end`` is a further statement at the end of its loop's body."""
    block = block_of_pool()
    borrower = block.code.partition("\n\n\n")[2] + indent(end, " " * 8)
    module = block.create_module("guide")
    replace(block, code="async def borrow(system, pool, use):\n" + indent(borrower, "    ")).run_in(module)
    await module.borrow(system, pool, use)


async def order_tea(connection: sqlite3.Connection) -> None:
    connection.execute("INSERT INTO orders (item) VALUES ('tea')")


async def order_cake(connection: sqlite3.Connection) -> None:
    connection.execute("INSERT INTO orders (item) VALUES ('cake')")


@pytest.mark.anyio
async def test_loan_has_committed_when_its_loop_ends(
    actor_system: ActorSystem, database: sqlite3.Connection, tmp_path: Path
) -> None:
    await borrow(actor_system, await start_pool(actor_system, database), order_tea)
    assert committed_items(tmp_path) == ["tea"]


@pytest.mark.anyio
async def test_loan_rolls_back_after_an_error(
    actor_system: ActorSystem, database: sqlite3.Connection, tmp_path: Path
) -> None:
    async def order_twice(connection: sqlite3.Connection) -> None:
        await order_cake(connection)
        await order_cake(connection)

    pool = await start_pool(actor_system, database)
    with pytest.raises(sqlite3.IntegrityError):
        await borrow(actor_system, pool, order_twice)
    # The next loan has the same connection, so it would also commit a change that was not rolled back.
    await borrow(actor_system, pool, order_tea)
    assert committed_items(tmp_path) == ["tea"]


@pytest.mark.anyio
async def test_loan_rolls_back_if_its_borrower_is_cancelled(
    actor_system: ActorSystem, database: sqlite3.Connection, tmp_path: Path
) -> None:
    async def order_and_wait(connection: sqlite3.Connection) -> None:
        await order_cake(connection)
        scope.cancel()
        await anyio.sleep_forever()

    pool = await start_pool(actor_system, database)
    with anyio.CancelScope() as scope:
        await borrow(actor_system, pool, order_and_wait)
    await borrow(actor_system, pool, order_tea)
    assert committed_items(tmp_path) == ["tea"]


@pytest.mark.anyio
@pytest.mark.parametrize("statement", ["break", "return"])
async def test_loan_rolls_back_if_its_loop_is_left_early(
    statement: str, actor_system: ActorSystem, database: sqlite3.Connection, tmp_path: Path
) -> None:
    pool = await start_pool(actor_system, database)
    await borrow(actor_system, pool, order_cake, end=statement)
    await borrow(actor_system, pool, order_tea)
    assert committed_items(tmp_path) == ["tea"]


@pytest.mark.anyio
async def test_failed_commit_fails_only_its_own_loan(
    actor_system: ActorSystem, actor_failures: ActorFailures, database: sqlite3.Connection, tmp_path: Path
) -> None:
    async def break_a_deferred_constraint(connection: sqlite3.Connection) -> None:
        connection.execute("INSERT INTO orders VALUES ('cream', 'cake')")

    actor_failures.allow(sqlite3.IntegrityError)
    pool = await start_pool(actor_system, database)
    with pytest.raises(ActorFailedError, match="FOREIGN KEY"):
        await borrow(actor_system, pool, break_a_deferred_constraint)
    await borrow(actor_system, pool, order_tea)
    assert committed_items(tmp_path) == ["tea"]
