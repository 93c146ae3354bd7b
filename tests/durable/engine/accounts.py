"""Durable bank accounts, and a store that fails on request, for the tests of persistence."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors
from casty_trio._stores.records import StateClaim, StateCommit, StoredEvent, StoredMessage, StoredState
from casty_trio._stores.system_records import SERVED_TYPES
from casty_trio.stores import MemoryStore

__all__ = ["Balance", "Command", "Deposit", "Fail", "FaultyStore", "account", "account_entity", "deposit"]


@dataclass(frozen=True)
class Deposit:
    amount: int
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Balance:
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Fail:
    """The handler replies, and then raises an error."""

    reply_to: ActorRef[int]


Command: TypeAlias = Deposit | Balance | Fail


def account(owner: str | None = None) -> Behavior[Command]:
    def on_command(ctx: ActorContext[Command], balance: int, message: Command) -> int | Behavior[Command]:
        match message:
            case Deposit(amount, reply_to):
                reply_to.tell(balance + amount)
                return balance + amount
            case Balance(reply_to):
                reply_to.tell(balance)
                return Behaviors.same()
            case Fail(reply_to):
                reply_to.tell(-1)
                raise ValueError("no money")

    return Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id=owner)


def account_entity(entity_id: str) -> Behavior[Command]:
    """An account that is a sharded entity. Its id is the id of the entity."""
    return account()


def deposit(amount: int) -> Callable[[ActorRef[int]], Command]:
    """Return a function that creates a deposit for an ask."""
    return lambda reply_to: Deposit(amount, reply_to)


class FaultyStore(MemoryStore):
    """A store that waits or fails on request.

    Attributes:
        open_gate: commits wait while this event is not set.
        unavailable: whether every call fails.
        failures: for each of the next commits, whether it fails before or after it has taken effect.
        commits: the number of calls of `commit`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.open_gate: anyio.Event = anyio.Event()
        self.open_gate.set()
        self.unavailable = False
        self.failures: list[Literal["before", "after"]] = []
        self.commits = 0

    async def open(self) -> str:
        self._check()
        return await super().open()

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        self._check()
        return await super().claim(claims)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        self._check()
        if commits[0].claim.kind == SERVED_TYPES:  # the faults are meant for the changes of actors
            return await super().commit(commits)
        await self.open_gate.wait()
        self.commits += 1
        failure = self.failures.pop(0) if self.failures else None
        if failure == "before":
            raise ConnectionError("lost while committing")
        accepted = await super().commit(commits)
        if failure == "after":
            raise ConnectionError("lost while committing")
        return accepted

    async def messages(self, keys: Sequence[tuple[str, str]], limit: int) -> list[StoredMessage]:
        self._check()
        return await super().messages(keys, limit)

    async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
        self._check()
        return await super().events(tag, after, limit)

    def _check(self) -> None:
        if self.unavailable:
            raise ConnectionError("the database is unavailable")
