"""The facts that all dashboards of a cluster share: the sessions that have ended, and the forms that were sent.

A load balancer may send each request to another process, so these facts are in the store. The dashboard also has to work
while the store is unavailable, and in a cluster without one. Then a node uses the copy in its memory.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from casty_trio._base.env import Env
from casty_trio._node.monitoring.requests import FormState
from casty_trio._stores.records import StateClaim
from casty_trio._stores.state_store import StateStore
from casty_trio._stores.system_records import DASHBOARD, decode_record, update_record

MAX_ENTRIES: Final = 1_000
"""The number of the latest logouts, and of the latest forms, that are kept."""

Entries: TypeAlias = dict[str, FormState]
"""The states of forms or logouts by their random keys, the oldest one first."""


def remember(entries: Entries, key: str, state: FormState) -> FormState:
    """Set the state of a key, and return the previous one. ``started`` is only set for a ``new`` key."""
    previous = entries.get(key, "new")
    if state != "started" or previous == "new":
        entries[key] = state
    if len(entries) > MAX_ENTRIES:
        del entries[next(iter(entries))]
    return previous


async def read_entry(store: StateStore, row: str, key: str) -> FormState:
    entries = decode_record(await store.read(DASHBOARD, row), Entries) or {}
    return entries.get(key, "new")


async def write_entry(store: StateStore, env: Env, row: str, key: str, state: FormState) -> FormState:
    """Apply `remember` to a row of the store. Of several concurrent calls with ``started``, only one gets ``new``."""
    previous: FormState = "new"

    def update(stored: Entries | None) -> Entries:
        nonlocal previous
        entries = stored or {}
        previous = remember(entries, key, state)
        return entries

    # A repeated form asks until the first one has ended. It only reads, so that it does not take the claim from that one.
    if state == "started" and (known := await read_entry(store, row, key)) != "new":
        return known
    await update_record(store, StateClaim(DASHBOARD, row, int.from_bytes(env.token(8)) >> 1 | 1), Entries, update)
    return previous
