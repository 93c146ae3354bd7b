"""Keeps the tells for durable entities that are not running, while the store is unavailable (D5).

An entity that waits for its state takes far more memory than a small tell, and cannot be passivated. So when many
actors of the node wait for the store, a tell is *parked* instead of starting its entity. No parked tell is dropped for lack
of room. It moves with its shard, like a message in a mailbox.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

import anyio

from casty_trio._cluster.sharding.held_messages import EntityMessage
from casty_trio._cluster.sharding.node_context import NodeContext
from casty_trio.errors import SystemClosedError

MAX_TELLS: Final = 32
"""The number of parked tells for one id. A further tell starts the entity, so that the bounds of its mailbox apply."""

BATCH: Final = 200
"""The number of entities that start together when the store is back."""

MAX_AT_END: Final = 50_000
"""The number of entities that start together before their type ends. More would risk the memory, so they take turns."""

POLL_INTERVAL: Final = 0.05
"""Seconds between two checks whether the store has room for the next batch."""


class ParkedTells:
    """Parks the tells for the entities of one type, and starts these entities when the store has room.

    Parameters:
        node: the node, which has a store if anything is parked.
        messages: gets the parked tells by id. Its owner removes them when an entity starts, or its shard leaves.
        start: starts an entity, and delivers its parked tells.
    """

    def __init__(self, node: NodeContext, messages: dict[str, list[EntityMessage]], start: Callable[[str], None]) -> None:
        self._node = node
        self._messages = messages
        self._start = start
        self._has_task = False

    def accepts(self, entity_id: str) -> bool:
        """Whether a tell for a durable entity that is not running has to be parked."""
        persistence = self._node.runtime.persistence
        if persistence is None or not (persistence.is_unavailable and persistence.has_backlog):
            return False
        return len(self._messages.get(entity_id, ())) < MAX_TELLS

    def add(self, entity_id: str, message: object) -> None:
        self._messages.setdefault(entity_id, []).append((entity_id, message, None))
        if not self._has_task:
            self._has_task = True
            self._node.nursery.start_soon(self._start_gradually, "parked entities")

    def start_before_end(self) -> bool:
        """Start parked entities now, because the end of their type waits only for running actors. True if any started."""
        before = len(self._messages)
        if self._has_task:
            self._start_parked(list(islice(self._messages, MAX_AT_END)))
        return len(self._messages) < before

    async def _start_gradually(self) -> None:
        persistence = self._node.runtime.require_persistence()
        while entity_ids := list(self._messages):
            for first in range(0, len(entity_ids), BATCH):
                # The sleep lets the previous batch request its states, so that it counts towards the backlog.
                await anyio.sleep(0.001)
                while persistence.has_backlog and self._messages:  # noqa: ASYNC110 - there is no event
                    await anyio.sleep(POLL_INTERVAL)
                self._start_parked(entity_ids[first : first + BATCH])
        self._has_task = False

    def _start_parked(self, entity_ids: Iterable[str]) -> None:
        with suppress(SystemClosedError):
            for entity_id in entity_ids:
                if entity_id in self._messages:
                    self._start(entity_id)
