"""Entities that keep the number of each deposit, as a state and as events."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, SnapshotEvery

__all__ = ["KINDS", "NUM_SHARDS", "Command", "Deposit", "Read"]

NUM_SHARDS: Final = 20


@dataclass(frozen=True)
class Deposit:
    """Adds a number that no other deposit has. The reply is the count of deposits."""

    number: int
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Read:
    """Requests all numbers."""

    reply_to: ActorRef[tuple[int, ...]]


Command: TypeAlias = Deposit | Read
Numbers: TypeAlias = tuple[int, ...]


def account(entity_id: str) -> Behavior[Command]:
    def on_command(ctx: ActorContext[Command], numbers: Numbers, message: Command) -> Numbers | Behavior[Command]:
        match message:
            case Deposit(number, reply_to):
                reply_to.tell(len(numbers) + 1)
                return (*numbers, number)
            case Read(reply_to):
                reply_to.tell(numbers)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=(), on_command=on_command)


def ledger(entity_id: str) -> Behavior[Command]:
    def on_command(ctx: ActorContext[Command], numbers: Numbers, message: Command) -> Behavior[Command]:
        match message:
            case Deposit(number, confirm_to):
                return Behaviors.persisted([number], reply=lambda: confirm_to.tell(len(numbers) + 1))
            case Read(reply_to):
                reply_to.tell(numbers)
                return Behaviors.same()

    def on_event(numbers: Numbers, number: int) -> Numbers:
        return (*numbers, number)

    return Behaviors.event_sourced(
        initial_state=(), on_command=on_command, on_event=on_event, snapshot_policy=SnapshotEvery(10)
    )


KINDS: Final[dict[str, Callable[[str], Behavior[Command]]]] = {"account": account, "ledger": ledger}
