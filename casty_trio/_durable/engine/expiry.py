"""Removes old replies and the rows of deleted actors, and lets running actors forget what an operator has deleted.

**Empty rows.** The row of an actor is *empty* if the actor has its initial state: it was deleted, or it has stored only
messages, or only a claim. Such a row still keeps out previous owners, so it stays for `EntitySettings.keep_deleted`. Then
any node removes it, also if its actor is running: the store cannot tell a running actor from a crashed one. So a running
actor trusts its claim of an empty row for half of this time after its last commit. Later, it claims the row again before it
handles a message.

**Deletions by an operator.** `StateStore.delete` ends the claim, but the owner would reply from its memory until its next
change. So the store also keeps a `Deletion`. Each node reads these notices once a second. The owner forgets the state, and
confirms the notice. The command ``state delete`` waits for that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from casty_trio._durable.engine.store_calls import BATCH, StoreCalls, checked_list
from casty_trio._stores.age import AGE_STEP
from casty_trio._stores.records import Deletion

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._base.settings import Settings
    from casty_trio._durable.engine.row_owner import RowOwner

MIN_KEPT: Final = 10.0
"""The shortest time for which an empty row stays, in seconds. A running actor needs some time to use its claim."""

# Longer than `REPEAT_FOR`: the last repetition may arrive late, and the store's age counter may be one `AGE_STEP` ahead.
MAX_REPLY_AGE: Final = 600.0
"""Seconds for which the store keeps the reply to an ask, in case the ask is repeated."""


def kept_seconds(settings: Settings) -> int:
    """The minimum time for which the store keeps the row of an actor without a state."""
    return math.ceil(min(max(settings.entities.keep_deleted, MIN_KEPT), 1e15))  # infinity does not fit into the store


class Cleanup:
    """Removes expired rows from the store, and applies the deletions of operators to the actors of one node.

    Parameters:
        calls: calls the store.
        settings: the settings of the system.
        actors: the running durable actors, by kind and id.
        loading: its values are the kinds and ids of the actors that load their state.
        forget_entity: called with kind and id of a deleted entity, and whether it has stored a new state since. Returns
            whether the entity belongs to this node.
    """

    def __init__(
        self,
        calls: StoreCalls,
        settings: Settings,
        actors: Mapping[tuple[str, str], RowOwner],
        loading: Mapping[ActorCell[Any], tuple[str, str]],
        forget_entity: Callable[[str, str, bool], bool],
    ) -> None:
        self._calls = calls
        self._age = kept_seconds(settings) + AGE_STEP
        self._actors = actors
        self._loading = loading
        self._forget_entity = forget_entity
        self._ended: set[tuple[str, str]] = set()  # actors that have ended since the start of the last search

    async def advance_age(self, seen: int, seconds: int) -> int:
        """Advance the store's counter of elapsed seconds, by which rows expire, and return its value.

        ``seen`` is the result of the previous call, and ``seconds`` is the time that has passed since that call.
        """
        if seconds:  # `state rename` cannot see a system without a cluster, so each system checks the name regularly
            await self._calls.retry(self._calls.check_system)
        advance = partial(self._calls.store.advance_age, seen, seconds)
        return await self._calls.retry_in_background(advance, "this node cannot remove old rows from the store")

    async def remove_old(self) -> None:
        """Delete the replies and the empty rows that have expired. Millions of them may take a minute."""
        await self._calls.retry(partial(self._calls.store.forget_replies, MAX_REPLY_AGE))
        await self.remove_empty_rows()

    async def remove_empty_rows(self) -> None:
        """Remove the expired rows of actors without a state, and the events that an erasure has not deleted yet."""
        while await self._calls.retry(partial(self._calls.store.remove_empty, self._age, BATCH)) == BATCH:
            pass

    def on_actor_ended(self, key: tuple[str, str]) -> None:
        """Remember that an actor has run on this node until now.

        If an operator has just deleted its state, this node still has to confirm the deletion: no other node would.
        """
        self._ended.add(key)

    async def forget_deleted(self) -> None:
        """Reset the actors of this node whose stored state an operator has deleted, and confirm these deletions.

        This reads one batch of deletions, so call it regularly.
        """
        store = self._calls.store
        ended, self._ended = self._ended, set()
        found = await self._calls.retry(partial(checked_list, store.deletions, BATCH, of=Deletion))
        loading = set(self._loading.values())  # they may have read the previous state, so the next search decides
        ended |= self._ended
        forgotten = [each for each in found if (each.kind, each.entity_id) not in loading and self._forget(each, ended)]
        for deletion in forgotten:
            await self._calls.retry(partial(store.confirm_deletion, deletion.position))

    def _forget(self, deletion: Deletion, ended: set[tuple[str, str]]) -> bool:
        """Reset the running actor whose stored state an operator has deleted.

        Returns whether this node owns the actor, and so has to confirm the deletion. ``ended`` has the kinds and ids of the
        actors that have just stopped here; they count as owned.
        """
        key = deletion.kind, deletion.entity_id
        actor = self._actors.get(key)
        if actor is not None and actor.changes.loaded_revision < deletion.revision and not actor.cell.ended:
            actor.forget()
        has_new_state = actor is not None and not actor.changes.is_empty
        is_own_entity = bool(deletion.kind) and self._forget_entity(*key, has_new_state)
        return is_own_entity or actor is not None or key in ended
