"""The version of the tables of a store, which the column ``casty_store.layout`` contains.

Each store with SQL has a list of migrations. The first one creates the tables, and the layout is the number of migrations
that were applied. A node applies the missing ones in one transaction, under a lock, when it opens the store.

``state copy`` negates the layout of its target until the copy is complete.
"""

from __future__ import annotations

from typing import Final

from casty_trio._base.errors import StoreLayoutError

MIGRATE: Final = "python -m casty_trio state migrate"


def refuse_unknown_layout(found: int, latest: int) -> None:
    """Raise a `StoreLayoutError` if the schema version ``found`` is newer than ``latest``, which this program supports.

    A negative version marks an incomplete copy, and is refused, too.
    """
    if found < 0:
        raise StoreLayoutError(
            "the store is an incomplete copy: wait for its end, or run `python -m casty_trio state copy` again"
        )
    if found > latest:
        raise StoreLayoutError(
            f"the tables have layout {found}, and this version of casty_trio supports layout {latest}: update casty_trio"
        )


def check_layout(found: int, latest: int) -> None:
    """Raise a `StoreLayoutError` unless the schema version ``found`` in the database is the ``latest`` one.

    ``found`` is 0 if the tables are missing or emptied.
    """
    refuse_unknown_layout(found, latest)
    if found == 0:
        raise StoreLayoutError(
            "the database contains no durable actors: its tables are missing or empty. Check the name of the store, restore "
            "a backup, or start a node to create them"
        )
    if found < latest:
        raise StoreLayoutError(
            f"the tables have layout {found}, and this version of casty_trio needs layout {latest}: run `{MIGRATE} STORE`"
        )
