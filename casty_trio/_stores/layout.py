"""The version of the tables of a store, and the rules for changing it.

Each store with SQL has a list of migrations. The first one creates the tables, and the layout is the number of migrations
that were applied. A node applies the missing ones in one transaction, under a lock, when it opens the store.

A migration locks earlier releases out, unless it is marked as `Compatible`. So it is refused while nodes use the store.
"""

import time  # noqa: TID251 - a migration blocks its thread, and watches other processes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, cast

from casty_trio._base.errors import StoreLayoutError
from casty_trio._base.logs import library_logger
from casty_trio._cluster.membership.member_table_rules import INTERVAL, STILL_AFTER

_log = library_logger("store")

MIGRATE: Final = "python -m casty_trio state migrate"

READ_LAYOUT: Final = "SELECT coalesce(max(layout), 0), coalesce(max(oldest_layout), 0) FROM casty_store"

HEARTBEATS: Final = "SELECT coalesce(count(*) || ' ' || max(uid) || ' ' || sum(counter), '') FROM casty_member"
"""Returns a string that changes with each heartbeat of a node. It is empty if there are no members."""

IN_USE: Final = (
    "nodes still use the store, and the layout of this release would lock them out: stop all nodes of the earlier release"
)


@dataclass(frozen=True)
class Compatible[Sql]:
    """A migration after which the code of the previous layout still works.

    It may add columns and replace the bodies of functions. ``docs/develop/layers/stores.md`` has the conditions.
    """

    sql: Sql


type Migrations[Sql] = Sequence[Sql | Compatible[Sql]]


class Layout(NamedTuple):
    """The version of the tables, as ``casty_store`` records it.

    Attributes:
        number: 0 if the tables are missing or emptied. ``state copy`` negates it in its target until the copy is complete.
        oldest: the oldest layout whose code can still use the tables.
    """

    number: int = 0
    oldest: int = 0


@dataclass(frozen=True)
class MissingMigration[Sql]:
    """A migration that a store lacks.

    Attributes:
        sql: its statements.
        layout: the layout after it.
        needs_stop: whether all nodes have to stop for it.
    """

    sql: Sql
    layout: Layout
    needs_stop: bool

    @property
    def record(self) -> str:
        """The statement that records the new layout."""
        return f"UPDATE casty_store SET layout = {self.layout.number}, oldest_layout = {self.layout.oldest}"


def missing_migrations[Sql](found: Layout, migrations: Migrations[Sql]) -> list[MissingMigration[Sql]]:
    """Return the migrations that tables with the layout ``found`` lack; none if they are newer, but compatible.

    Raises:
        StoreLayoutError: the tables are too new, or an incomplete copy.
    """
    if found.number < 0:
        raise StoreLayoutError(
            "the store is an incomplete copy: wait for its end, or run `python -m casty_trio state copy` again"
        )
    refuse_incompatible_layout(found, len(migrations))

    missing: list[MissingMigration[Sql]] = []
    oldest = found.oldest
    for number, migration in enumerate(migrations[found.number :], found.number + 1):
        if isinstance(migration, Compatible):
            sql = cast("Compatible[Sql]", migration).sql
            missing.append(MissingMigration(sql, Layout(number, oldest), needs_stop=False))
        else:
            oldest = number
            # A store with layout 0 is new, so no node can be using it.
            missing.append(MissingMigration(migration, Layout(number, oldest), needs_stop=found.number > 0))
    return missing


def refuse_incompatible_layout(found: Layout, latest: int) -> None:
    """Raise a `StoreLayoutError` if a migration has locked out the releases with the layout ``latest``."""
    if found.oldest > latest:
        refuse_newer_layout(found, latest)


def refuse_newer_layout(found: Layout, latest: int) -> None:
    """Raise a `StoreLayoutError` if ``found`` is newer than the ``latest`` layout of this release, even if compatible."""
    if found.number > latest:
        raise StoreLayoutError(
            f"the tables have layout {found.number}, and this version of casty_trio supports layout {latest}: "
            "update casty_trio"
        )


def check_layout[Sql](found: Layout, migrations: Migrations[Sql]) -> None:
    """Raise a `StoreLayoutError` unless this release can use tables with the layout ``found`` as they are."""
    if found.number == 0:
        raise StoreLayoutError(
            "the database contains no durable actors: its tables are missing or empty. Check the name of the store, restore "
            "a backup, or start a node to create them"
        )
    if missing := missing_migrations(found, migrations):
        advice = f"run `{MIGRATE} STORE`"
        if any(each.needs_stop for each in missing):
            advice = "use the earlier release, or stop all its nodes, back up the store, and start a node of this one"
        raise StoreLayoutError(
            f"the tables have layout {found.number}, and this version of casty_trio needs layout {len(migrations)}: {advice}"
        )


def check_nodes_stopped[Sql](missing: Sequence[MissingMigration[Sql]], read_heartbeats: Callable[[], str]) -> str:
    """Raise a `StoreLayoutError` if a migration needs a stop, and a node still writes heartbeats.

    Killed nodes leave their rows behind. Then this blocks for as long as a node would take to consider them dead.

    Returns:
        The result of `HEARTBEATS`. The migration compares it again under its lock, because a node may start meanwhile.
    """
    if not any(each.needs_stop for each in missing):
        return ""
    first = read_heartbeats()
    for _ in range(STILL_AFTER if first else 0):
        time.sleep(INTERVAL)
        if read_heartbeats() not in ("", first):
            raise StoreLayoutError(IN_USE)
    return first


def log_migration(before: Layout, after: Layout) -> None:
    """Log that this process has migrated existing tables."""
    _log.info(
        "migrated the store from layout %d to %d; releases with layout %d or later can use it",
        before.number,
        after.number,
        after.oldest,
    )
