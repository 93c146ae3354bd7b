"""`find` among a million entities: the milliseconds until the first 100 results, or all if there are fewer.

python -m tests.tools.bench.programs.find sqlite|postgres [ENTITIES]
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from casty_trio import ClusteredActorSystem, Entity
from casty_trio._stores.bulk_access import Row, open_bulk_access
from casty_trio._stores.state_index import entries, field_list
from casty_trio.stores import PostgresStore, SqliteStore, StateStore
from casty_trio.testing import TestSystem
from tests.stores.postgres import postgres_server
from tests.tools.bench.programs.measuring import Result, check, print_result

ENTITIES = 1_000_000
CUSTOMERS = 50_001
BATCH = 100_000
RESULTS = 100
REPEATS = 21

COLUMNS = ("kind", "id", "cluster", "term", "number", "claim", "revision", "state_revision", "state", "index_fields")


@dataclass
class OrderState:
    status: str = "new"
    customer: int = 0


class Order(Entity[OrderState], index=["status", "customer"]): ...


def state_of(number: int) -> OrderState:
    return OrderState("open" if number % 2 else "paid", number % CUSTOMERS)


def id_of(number: int) -> str:
    return f"shop-{number // 1_000:03}/{number:07}"


async def fill(store: StateStore, count: int) -> None:
    """Write the rows in bulk: calls would take minutes."""
    async with TestSystem() as system:
        codec, index = system._entities.codec, system._entities.type_of(Order).index
        codec.declare(OrderState)
        states = [state_of(number) for number in range(min(count, 2 * CUSTOMERS))]
        encoded = [(codec.encode(state, check=False), index.values_of(state)) for state in states]
    fields = field_list(index.stored_names.values())

    def index_rows(numbers: range) -> Iterator[Row]:
        for number in numbers:
            entity_id = id_of(number)
            yield from (
                ("Order", entity_id, *each) for each in entries("Order", entity_id, encoded[number % len(states)][1])
            )

    with open_bulk_access(store, read_only=False) as database:
        database.migrate()

        def insert() -> None:
            for start in range(0, count, BATCH):
                numbers = range(start, min(count, start + BATCH))
                rows = [("Order", id_of(n), 0, 0, 0, 0, 1, 1, encoded[n % len(states)][0], fields) for n in numbers]
                database.insert("casty_entity", COLUMNS, rows)
                database.insert("casty_index", ("kind", "id", "field", "entry"), list(index_rows(numbers)))

        database.write_alone(["casty_entity"], insert)


async def first_results(system: ClusteredActorSystem, search: dict[str, Any]) -> int:
    count = 0
    async for _ in system.find(Order, **search):
        count += 1
        if count == RESULTS:
            break
    return count


async def measure(store: StateStore, count: int) -> Result:
    await fill(store, count)
    of_customer = range(7, count, CUSTOMERS)
    searches: dict[str, tuple[dict[str, Any], int]] = {
        "rare_value_ms": ({"customer": 7}, len(of_customer)),
        "frequent_value_ms": ({"status": "open"}, RESULTS),
        "two_fields_ms": ({"status": "open", "customer": 7}, len(of_customer[::2])),
        "prefix_ms": ({"prefix": id_of(count // 2)[:9]}, RESULTS),
        "prefix_and_value_ms": ({"prefix": id_of(count // 2)[:9], "status": "open"}, RESULTS),
    }
    result: Result = {}
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Order)
        for name, (search, expected) in searches.items():
            seconds: list[float] = []
            for _ in range(REPEATS):
                start = time.perf_counter()
                check(await first_results(system, search), expected)
                seconds.append(time.perf_counter() - start)
            result[name] = 1_000 * statistics.median(seconds)
    return result


def main(database: str, count: str = str(ENTITIES)) -> None:
    with ExitStack() as stack:
        store: StateStore
        if database == "sqlite":
            store = SqliteStore(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "find.db")
        else:
            store = PostgresStore(stack.enter_context(postgres_server(fsync=False)).get_uri())
        print_result(trio.run(measure, store, int(count)))


if __name__ == "__main__":
    main(*sys.argv[1:])
