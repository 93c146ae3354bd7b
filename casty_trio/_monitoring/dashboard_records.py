"""The facts that all dashboards of a cluster share: the sessions that have ended, and the forms that were sent.

A load balancer may send each request to another process, so these facts are in the store. The dashboard also has to work
while the store is unavailable, and in a cluster without one. Then a node uses the copy in its memory.
"""

from collections.abc import Callable
from typing import Any, Final

import anyio

from casty_trio._base.env import Env
from casty_trio._monitoring.requests import CheckSession, FormState
from casty_trio._stores.records import StateClaim
from casty_trio._stores.state_store import StateStore
from casty_trio._stores.system_records import DASHBOARD, decode_record, update_record

MAX_ENTRIES: Final = 1_000
"""The number of the latest logouts, and of the latest forms, that are kept."""

Forms = dict[str, FormState]
"""The states of forms by their random keys, the oldest one first."""

Logouts = dict[str, float]
"""The times of logouts by the keys of their sessions, the oldest one first."""


def remember_form(forms: Forms, key: str, state: FormState) -> FormState:
    """Set the state of a form, and return the previous one. ``started`` is only set for a ``new`` form."""
    previous = forms.get(key, "new")
    if state != "started" or previous == "new":
        forms[key] = state
    _trim(forms)
    return previous


def remember_logout(logouts: Logouts, key: str, now: float) -> Logouts:
    logouts.setdefault(key, now)
    _trim(logouts)
    return logouts


def has_ended(logouts: Logouts, session: CheckSession) -> bool:
    """Whether a session has ended. A full table also ends those from before its first logout, as it may have lost theirs."""
    return session.key in logouts or (len(logouts) >= MAX_ENTRIES and session.started <= next(iter(logouts.values())))


def _trim(entries: dict[str, Any]) -> None:
    if len(entries) > MAX_ENTRIES:
        del entries[next(iter(entries))]


class DashboardRecords:
    """The two rows of the store that contain the logouts and the forms."""

    def __init__(self, store: StateStore, env: Env) -> None:
        self._store = store
        self._env = env
        self._writing = anyio.Lock()  # concurrent writers would keep taking the claim from each other

    async def has_ended(self, session: CheckSession) -> bool:
        return has_ended(decode_record(await self._store.read(DASHBOARD, "logouts"), Logouts) or {}, session)

    async def write_logout(self, key: str) -> None:
        await self._update("logouts", Logouts, lambda stored: remember_logout(stored or {}, key, self._env.wall_time()))

    async def write_form(self, key: str, state: FormState) -> FormState:
        """Apply `remember_form` to the store. Of several concurrent calls with ``started``, only one gets ``new``."""
        previous: FormState = "new"

        def update(stored: Forms | None) -> Forms:
            nonlocal previous
            forms = stored or {}
            previous = remember_form(forms, key, state)
            return forms

        # A repeated form asks until the first one has ended. It only reads, so that it does not delay that one.
        if state == "started":
            forms = decode_record(await self._store.read(DASHBOARD, "forms"), Forms) or {}
            if forms.get(key, "new") != "new":
                return forms[key]
        await self._update("forms", Forms, update)
        return previous

    async def _update[T](self, row: str, cls: type[T], update: Callable[[T | None], T]) -> None:
        claim = StateClaim(DASHBOARD, row, int.from_bytes(self._env.token(8)) >> 1 | 1)
        async with self._writing:
            await update_record(self._store, claim, cls, update)
