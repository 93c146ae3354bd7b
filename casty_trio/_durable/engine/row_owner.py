"""`RowOwner`: an actor that has claimed a row of the store, as the committer, the recovery and the clean-up see it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._base.refs.ref import ActorRef
    from casty_trio._durable.engine.transactions.outcome import Outcome
    from casty_trio._durable.engine.transactions.pending_commits import PendingCommits
    from casty_trio._durable.engine.transactions.state import DurableState
    from casty_trio._durable.engine.transactions.transaction import Key
    from casty_trio.errors import AskError


class RowOwner(Protocol):
    """A `DurableActor` or a `KeptRow`. `DurableActor` describes the members."""

    cell: ActorCell[Any]
    key: Key
    state: DurableState
    changes: PendingCommits

    @property
    def has_expired_claim(self) -> bool: ...
    @property
    def has_repeats(self) -> bool: ...
    def on_stored(self, outcomes: list[Outcome]) -> None: ...
    def lose(self, error: AskError) -> None: ...
    def forget(self) -> None: ...
    async def wait_stored(self) -> None: ...
    async def set_cause_aside(self, reason: str) -> None: ...
    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None: ...
