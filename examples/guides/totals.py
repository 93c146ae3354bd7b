"""A read model: a table with the number of sold items, computed from the events of all tills.

A projection passes the events to the table, and continues after a restart. After a crash, it repeats the last events. So the
table remembers the positions that it has counted.
"""

import os
import sqlite3
import tempfile
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, PersistedEvent
from casty_trio.stores import SqliteStore


@dataclass(frozen=True)
class Sell:
    item: str
    count: int
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Sold:
    item: str
    count: int


def till(name: str) -> Behavior[Sell]:
    """A till. Its state is the number of sales."""

    def on_command(ctx: ActorContext[Sell], sales: int, sell: Sell) -> Behavior[Sell]:
        receipt = f"{name}, sale {sales + 1}: {sell.count} {sell.item}"
        return Behaviors.persisted([Sold(sell.item, sell.count)], reply=lambda: sell.reply_to.tell(receipt))

    def on_event(sales: int, event: Sold) -> int:
        return sales + 1

    return Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id=name)


class Totals:
    """The read model."""

    def __init__(self, path: Path) -> None:
        self._database = sqlite3.connect(path)
        self._database.execute("CREATE TABLE IF NOT EXISTS totals (item TEXT PRIMARY KEY, sold INTEGER)")
        self._database.execute("CREATE TABLE IF NOT EXISTS counted (position BIGINT PRIMARY KEY)")

    def add(self, stored: PersistedEvent[Sold]) -> None:
        with self._database as database:  # one transaction
            if database.execute("INSERT OR IGNORE INTO counted VALUES (?)", (stored.position,)).rowcount:
                database.execute(
                    "INSERT INTO totals VALUES (?, ?) ON CONFLICT (item) DO UPDATE SET sold = sold + excluded.sold",
                    (stored.event.item, stored.event.count),
                )

    def clear(self) -> None:
        with self._database as database:
            database.execute("DELETE FROM totals")
            database.execute("DELETE FROM counted")

    def rows(self) -> list[tuple[str, int]]:
        return self._database.execute("SELECT item, sold FROM totals ORDER BY item").fetchall()

    def close(self) -> None:
        self._database.close()


async def wait_caught_up(system: ActorSystem) -> None:
    while [each.lag for each in await system.projections()] != [0]:  # noqa: ASYNC110 - only for the output
        await anyio.sleep(0.1)


async def sell(folder: Path, sales: list[tuple[str, str, int]]) -> None:
    with closing(Totals(folder / "totals.db")) as totals:
        async with ActorSystem("shop", store=SqliteStore(folder / "shop.db")) as system:
            system.spawn(Behaviors.projection(totals.add, Sold, on_reset=totals.clear), "totals")
            tills = {name: system.spawn(till(name), name) for name in ("north", "south")}
            for name, item, count in sales:
                print(await system.ask(tills[name], Sell, item, count))
            await wait_caught_up(system)
        print("totals:", ", ".join(f"{sold} {item}" for item, sold in totals.rows()))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(sell, Path(place), [("north", "tea", 2), ("south", "jam", 1), ("south", "tea", 3)], backend=loop)
        print("── After a restart ──")
        anyio.run(sell, Path(place), [("north", "jam", 4)], backend=loop)
