"""Copies the content of a store into an empty one, for ``state copy``. All functions block.

The copy reads the source in one transaction, so it gets one snapshot while nodes continue. It writes the target in one
transaction, too. Before that, it marks the target as incomplete, so that no node takes it for a new, empty store.

The tables and columns come from the layout of SQLite; PostgreSQL has the same ones. So a new table or column is copied,
unless this module names it.

The copy uses `BulkAccess`, because the methods of `StateStore` can neither read one snapshot nor write positions.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from casty_trio._stores.bulk_access import BulkAccess, Row, open_bulk_access
from casty_trio._stores.layout import check_layout, refuse_newer_layout
from casty_trio._stores.sqlite.database import MEMORY, MIGRATIONS, Database
from casty_trio._stores.state_store import StateStore
from casty_trio._stores.system_records import SERVED_TYPES
from casty_trio.errors import SettingsError

type Progress = Callable[[str, int, int], None]
"""Gets the name of a table, the number of its rows that are copied, and the number of all its rows."""

NOT_COPIED: Final = frozenset({"casty_store", "casty_cluster", "casty_member", "casty_worker", "casty_deletion"})
"""The tables that are not copied: the store's id, the cluster's secret, its members, and the notices of deletions.

So nodes of the source cannot mix with nodes of the copy. Of ``casty_cluster``, only the name of the system is copied.
"""

CLAIM_COLUMNS: Final = frozenset({"cluster", "term", "number", "claim", "interrupted"})
"""The columns of ``casty_entity`` that describe its owner. They are 0 in the copy, so any node can claim the row."""

HAS_COMMIT: Final = "(revision, last_commit) <> (origin, 0) OR state IS NOT NULL"
"""Selects the rows of ``casty_entity`` that are copied. All other rows contain only a claim."""

ACTIVITY: Final = frozenset({"casty_message", "casty_outbox", "casty_running"})
"""The tables that make nodes act by themselves: messages, timers, the outbox and remembered entities."""

DORMANT_RUN: Final = {
    "stage": "CASE stage WHEN 'ended' THEN stage ELSE 'sleeping' END",
    "owner": "0",
    # A run that has started leaves its queue. Otherwise, it would keep its place and its key forever.
    "queue": "CASE WHEN place IS NULL THEN queue ELSE '' END",
    "place": "CASE WHEN place IS NOT NULL THEN 1 END",
    "due": "NULL",
    "unique_value": "NULL",
}
"""The columns of ``casty_run`` in a copy without `ACTIVITY`. Only a new event wakes such a run."""

FIRST_TIME_NOTE: Final = (
    "casty_first_time is not copied, because it belongs to your own tables. Copy its rows together with them, or repeated "
    "calls change these tables again. In PostgreSQL, it is in the schema casty_calls."
)

ACTIVITY_NOTE: Final = (
    "timers, messages, the outbox and remembered entities are not copied, and unfinished jobs and workflows do not "
    "continue. A schedule continues when a program declares or sets it."
)

COUNTERS: Final = frozenset({"casty_age", "casty_removed"})
"""The tables that may have rows in an empty store. So may ``casty_entity``, where nodes record their types."""

LAYOUT: Final = len(MIGRATIONS)

BATCH_ROWS: Final = 10_000
BATCH_BYTES: Final = 4 * 2**20
"""A batch of copied rows ends at `BATCH_ROWS` rows or at this size. Only one batch is in memory."""


@dataclass(frozen=True)
class Table:
    """A table that is copied."""

    name: str
    columns: tuple[str, ...]

    def select(self, *, messages: bool) -> str:
        """The ``SELECT`` statement that reads this table from the source.

        For the table of actors, it clears the claims, and leaves out the rows that have had no commit.
        """
        changed: dict[str, str] = {}
        condition = "true"
        if self.name == "casty_entity":
            changed = dict.fromkeys(CLAIM_COLUMNS, "0")
            condition = HAS_COMMIT
        elif self.name == "casty_run":  # the first worker frees the runs that have an owner, which must count as no crash
            changed = {"is_busy": "false", **({} if messages else DORMANT_RUN)}
        values = (f"{changed.get(column, column)} AS {column}" for column in self.columns)
        return f"SELECT {', '.join(values)} FROM {self.name} WHERE {condition}"


def copied_tables() -> list[Table]:
    """Return the names and columns of the tables to copy, as the latest schema version defines them."""
    with closing(Database(MEMORY, float)) as database:
        database.create_tables()
        execute = database.connection.execute
        names = execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'casty_*'").fetchall()
        return [
            Table(name, tuple(column for (column,) in execute("SELECT name FROM pragma_table_info(?)", (name,))))
            for (name,) in names
            if name not in NOT_COPIED
        ]


def copy_store(source: StateStore, target: StateStore, *, messages: bool, now: float, progress: Progress) -> list[str]:
    """Copy a store, and return notes for the operator about the data that the copy lacks.

    Parameters:
        source: a `SqliteStore` or `PostgresStore`. It is only read.
        target: a second such store that is missing, empty, or an incomplete copy.
        messages: whether to copy what makes nodes act by themselves: messages, timers, the outbox and remembered entities.
            Without them, workflows do not continue either.
        now: the time in seconds since 1970. New events of the copy get positions above this time in microseconds. So
            readers miss none of them, even if they have seen events that a restored backup lacks.
        progress: called before the first batch of each table, and after each batch.

    Raises:
        SettingsError: the target is not empty, or a store has another class.
        StoreLayoutError: the source has no tables or is an incomplete copy, or a store has another layout.
    """
    tables = copied_tables()

    def fill() -> None:
        _check_empty(writer, tables)  # again, now that nobody else can write
        for name in ("casty_entity", *COUNTERS, *NOT_COPIED - {"casty_store"}):
            writer.execute(f"DELETE FROM {name}")
        system = reader.execute("SELECT system, 0, 0, '' FROM casty_cluster")
        writer.insert("casty_cluster", ("system", "version", "id", "secrets"), system)
        for table in tables:
            if messages or table.name not in ACTIVITY:
                _copy_table(table, table.select(messages=messages), reader, writer, progress)
        writer.set_last_position(max(reader.last_position(), int(now * 1e6)))
        writer.execute(f"UPDATE casty_store SET layout = {LAYOUT}, id = {writer.RANDOM_ID}")

    def mark_incomplete() -> None:
        _check_empty(writer, tables)
        writer.execute(f"UPDATE casty_store SET layout = {-LAYOUT}")

    with open_bulk_access(source, read_only=True) as reader:
        check_layout(reader.layout(), MIGRATIONS)
        refuse_newer_layout(reader.layout(), LAYOUT)  # the copy would lack the added columns
        reader.start_snapshot()
        notes: list[str] = [] if messages else [ACTIVITY_NOTE]
        [(members,)] = reader.execute("SELECT count(*) FROM casty_member")
        if members:
            notes.append(f"members of the source: {members}. If they still run, their later changes are not in the copy.")
        if reader.has_table("casty_first_time"):
            notes.append(FIRST_TIME_NOTE)
        with open_bulk_access(target, read_only=False) as writer:
            refuse_newer_layout(writer.layout(), LAYOUT)
            if writer.layout().number != -LAYOUT:
                writer.migrate()
            _check_empty(writer, tables)  # without a lock first, which would disturb the nodes of a wrong target
            names = ["casty_cluster", "casty_member", *(table.name for table in tables)]
            writer.write_alone(names, mark_incomplete)
            writer.write_alone(names, fill)
    return notes


def _check_empty(writer: BulkAccess, tables: Iterable[Table]) -> None:
    for name in (*(table.name for table in tables), "casty_member"):
        is_data = f"kind <> '{SERVED_TYPES}'" if name == "casty_entity" else "true"
        if name not in COUNTERS and writer.execute(f"SELECT 1 FROM {name} WHERE {is_data} LIMIT 1"):
            raise SettingsError(f"the target is not empty ({name} has rows): copy into a new file, database or schema")


def _copy_table(table: Table, query: str, reader: BulkAccess, writer: BulkAccess, progress: Progress) -> None:
    [(total,)] = reader.execute(f"SELECT count(*) FROM ({query}) AS copied")
    copied = 0
    progress(table.name, copied, total)
    with closing(reader.read(query)) as rows:
        for batch in _batches(rows):
            writer.insert(table.name, table.columns, batch)
            copied += len(batch)
            progress(table.name, copied, total)


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += sum(len(value) for value in row if isinstance(value, bytes | str))
        if len(batch) >= BATCH_ROWS or size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
