"""A store belongs to one system: the error for any other name, and the renaming."""

import shlex
from typing import Final

import anyio

from casty_trio._base.errors import WrongStoreError
from casty_trio._base.refs.address import check_name
from casty_trio._cluster.membership.member_table import MemberChange, MemberTable
from casty_trio._stores.state_store import StateStore
from casty_trio._stores.store_urls import sqlite_path
from casty_trio.errors import SettingsError

CRASHED_AFTER: Final = 7.0
"""Seconds after which a node counts as crashed if its heartbeat counter, which rises every second, has not moved."""

POLL_INTERVAL: Final = 0.25


def wrong_store_error(store: StateStore, owner: str, system: str) -> WrongStoreError:
    """Return the error for ``system``, which has found that its store belongs to ``owner``."""
    place = sqlite_path(store) or "STORE"  # a connection string may contain a password
    command = shlex.join(["python", "-m", "casty_trio", "state", "rename", place, owner, system])
    return WrongStoreError(
        f"{store!r} belongs to the system {owner!r}, not to {system!r}: correct the name or the store. If {system!r} is to "
        f"take over all its data, run `{command}`"
    )


async def rename_system(store: StateStore, old: str, new: str) -> None:
    """Give an open store to the system ``new``. Nothing happens if it has this name already.

    If crashed nodes have left rows in the table of members, this takes `CRASHED_AFTER` seconds.

    Raises:
        SettingsError: a name is not valid, the store does not belong to ``old``, or a node runs.
    """
    check_name(old, "system")
    check_name(new, "system")
    table = await store.members(old)
    if new in (old, table.other_system) and not (await store.members(new)).other_system:
        return
    if table.other_system:
        raise SettingsError(f"{store!r} belongs to the system {table.other_system!r}, not to {old!r}")
    await store.register_system(old)  # a store that no system has used has no name to replace
    version = table.version
    if table.rows:
        await _remove_crashed_nodes(store, old, table)
        version += 1
    if not await store.rename_system(old, new, version):
        raise _nodes_run_error(old, "one has just started")


async def _remove_crashed_nodes(store: StateStore, system: str, table: MemberTable) -> None:
    """Watch the table of members for `CRASHED_AFTER` seconds, and empty it if it still equals ``table``.

    A heartbeat or any other change shows that a node runs, and raises a `SettingsError`.
    """
    # This is safe for a node that was only paused: it can commit nothing without its row.
    deadline = anyio.current_time() + CRASHED_AFTER
    while anyio.current_time() < deadline and await store.members(system) == table:  # noqa: ASYNC110 - other processes write
        await anyio.sleep(POLL_INTERVAL)
    counters = tuple((row.uid, row.counter) for row in table.rows)
    removal = MemberChange(table.version, table.cluster, table.secrets, None, tuple(dict(counters)), counters)
    if not await store.change_members(system, removal):
        raise _nodes_run_error(system, "its members are " + ", ".join(map(str, table.rows)))


def _nodes_run_error(system: str, evidence: str) -> SettingsError:
    return SettingsError(f"nodes of {system!r} are running ({evidence}): stop them, and run the command again")
