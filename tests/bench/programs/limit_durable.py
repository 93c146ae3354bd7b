"""The limit of durable actors: SQLite alone, with a row for each counter. A commit waits until the disk has the change.

python -m tests.bench.programs.limit_durable
"""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from tests.bench.programs.measuring import CALLERS, DURABLE_ASKS, Result, check, print_result, timed

COUNTERS = 10_000
STRIDE = 157
"""The distance between the counters of a commit, so that they are on different pages of the file."""

COMMITS_OF_MANY = 200


def create_table(database: sqlite3.Connection) -> None:
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("PRAGMA synchronous = FULL")
    database.execute("CREATE TABLE counter (name TEXT PRIMARY KEY, total INTEGER, state BLOB) WITHOUT ROWID")
    with database:
        rows = ((f"counter-{number}",) for number in range(COUNTERS))
        database.executemany("INSERT INTO counter VALUES (?, 0, zeroblob(60))", rows)


def change(database: sqlite3.Connection, commits: int, rows: int) -> None:
    """Change a number of rows in each of some commits."""
    for first in range(0, commits * rows, rows):
        names = [(f"counter-{number * STRIDE % COUNTERS}",) for number in range(first, first + rows)]
        with database:
            database.executemany("UPDATE counter SET total = total + 1 WHERE name = ?", names)


def main() -> None:
    result: Result = {}
    with tempfile.TemporaryDirectory() as folder, closing(sqlite3.connect(Path(folder) / "state.db")) as database:
        create_table(database)
        change(database, DURABLE_ASKS, 1)  # until the log does not grow any more
        with timed(result, "ask_per_s", DURABLE_ASKS):
            change(database, DURABLE_ASKS, 1)
        with timed(result, "ask_64_per_s", COMMITS_OF_MANY * CALLERS):
            change(database, COMMITS_OF_MANY, CALLERS)
        [(total,)] = database.execute("SELECT sum(total) FROM counter")
    check(total, 2 * DURABLE_ASKS + COMMITS_OF_MANY * CALLERS)
    print_result(result)


if __name__ == "__main__":
    main()
