"""Releases the claims of durable actors that have stopped.

A claim that was not released is the sign of a crash. The next owner then treats the first stored messages of the actor as
suspects; see `_durable.engine.poison_messages`.
"""

from contextlib import suppress
from functools import partial
from itertools import islice

from casty_trio._durable.engine.row_owner import RowOwner
from casty_trio._durable.engine.store_calls import (
    BATCH,
    StoreCalls,
)
from casty_trio._durable.engine.transactions.transaction import Key
from casty_trio._stores.records import (
    StateClaim,
)
from casty_trio.errors import (
    StoreUnavailableError,
)


class EndedClaims:
    """The claims of the stopped actors of one system, until they are released in the store."""

    def __init__(self, calls: StoreCalls) -> None:
        self._calls = calls
        self._claims: dict[Key, StateClaim] = {}

    def add(self, actor: RowOwner) -> None:
        """Keep the claim of a stopped actor for the next `release`."""
        if not actor.has_repeats:  # otherwise, the next owner still has to suspect its messages of the last crash
            self._claims[actor.key] = actor.changes.claim

    def discard(self, key: Key) -> bool:
        """Cancel the pending release of the claim of the actor ``key``, which starts again.

        Returns whether a release was pending.
        """
        return self._claims.pop(key, None) is not None

    async def release(self) -> None:
        """Release the collected claims in the store, in batches.

        A failure is ignored. The next owners of these actors then assume a crash, which only costs some extra writes.
        """
        while self._claims:
            claims = [self._claims.pop(key) for key in list(islice(self._claims, BATCH))]
            with suppress(StoreUnavailableError):
                await self._calls.attempt("release", partial(self._calls.store.release, claims))
            if len(claims) < BATCH:
                break
