"""Small values of the library that are kept in the rows of actors, so that stores need no tables for them."""

from collections.abc import Callable
from typing import Final

import anyio
import msgspec

from casty_trio._stores.records import StateClaim, StateCommit, StoredState
from casty_trio._stores.state_store import StateStore
from casty_trio._wire.serialization.stored.state_codec import decode_row, encode
from casty_trio.errors import StaleOwnerError

PROJECTIONS: Final = "named projection"
"""The `StateClaim.kind` of the rows with the progress of projections. The name of a sharded type cannot contain a space."""

DELETED_EVENTS: Final = ("event retention", "deleted")
"""Kind and id of the row that contains, for each kind of actors, the highest position that its retention has deleted."""

SERVED_TYPES: Final = "served type"
"""The kind of the rows that describe the stored classes of each type. The id of a row is the name of the type."""

DASHBOARD: Final = "dashboard record"
"""The kind of the rows with the latest logouts and forms of the dashboard."""

KINDS: Final = (PROJECTIONS, DELETED_EVENTS[0], SERVED_TYPES, DASHBOARD)

MAX_CLAIMS: Final = 10
"""The maximum number of attempts of `update_record`, when other nodes keep claiming the same row."""

FIRST_PAUSE: Final = 0.02
"""The maximum seconds that `update_record` pauses before its second attempt.

The pause doubles with each attempt, so that competing nodes stop taking the claim from each other.
"""


class Progress(msgspec.Struct, frozen=True):
    """The stored progress of a projection: the position of its last handled event, and the tag that it selects.

    With the tag, a process without the projection's code can compute its lag.
    """

    position: int = 0
    tag: str | None = None


def decode_record[T](row: StoredState | None, cls: type[T]) -> T | None:
    """Decode the state in a row as a ``cls``; None if the row or its state is missing."""
    return None if row is None or row.state is None else msgspec.msgpack.decode(decode_row(row.state)[2], type=cls)


def record_commit(claim: StateClaim, row: StoredState, value: object) -> StateCommit:
    """Build a commit that writes ``value`` as the state of a claimed row. Sending it twice does no harm."""
    return StateCommit(claim, row.revision + 1, claim.number, encode((claim.kind, 1, value)), row.revision + 1)


async def update_record[T](store: StateStore, claim: StateClaim, cls: type[T], update: Callable[[T | None], T]) -> None:
    """Claim a row, and replace its value by the result of a function.

    Raises:
        StaleOwnerError: others keep claiming the row.
    """
    for attempt in range(MAX_CLAIMS):
        [row] = await store.claim([claim])
        if row is not None and all(await store.commit([record_commit(claim, row, update(decode_record(row, cls)))])):
            return
        await anyio.sleep(FIRST_PAUSE * 2**attempt * (claim.number % 1_001) / 1_001)  # the number is random
    raise StaleOwnerError(f"the {claim.kind} {claim.entity_id!r} cannot be changed, because others keep changing it")
