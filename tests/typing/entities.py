"""Entities: proxies, constructors, tells and timers. No call needs an annotation."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import assert_type

from casty_trio import ClusterClient, ClusteredActorSystem, Entity
from casty_trio.cluster import RendezvousHash


@dataclass
class Balance:
    amount: int = 0


class Spread(Entity[int], allocation=RendezvousHash()):
    pass


class NotSpread(Entity[int], allocation="hash"):  # type: ignore[arg-type] # pyright: ignore[reportGeneralTypeIssues, reportArgumentType]
    pass


class Account(Entity[Balance]):
    async def deposit(self, amount: int, note: str = "") -> int:
        assert_type(self.state, Balance)
        assert_type(self.ctx.call_id, str)
        return self.state.amount

    async def send(self, to: str) -> None:
        other = self.ctx.entity(Account, to)
        assert_type(await other.deposit(1), int)
        self.ctx.tell(other.deposit, 1)
        self.ctx.tell(other.deposit, amount=1, note="rent")
        self.ctx.schedule("interest", 60, self.deposit, 1)
        assert_type(self.ctx.is_scheduled("interest"), bool)
        self.ctx.schedule("interest", timedelta(days=1), self.deposit, 1, note="interest")
        self.ctx.schedule("interest", datetime(2040, 1, 1, tzinfo=UTC), self.deposit, 1)

    async def make_mistakes(self, to: str) -> None:
        other = self.ctx.entity(Account, to)
        self.state.amount = "all"  # type: ignore[assignment] # pyright: ignore[reportAttributeAccessIssue]
        self.state = 5  # type: ignore[assignment] # pyright: ignore[reportAttributeAccessIssue]
        self.ctx.tell(other.deposit, "1")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        self.ctx.tell(other.deposit)  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
        self.ctx.tell(other.deposit, 1, text="rent")  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
        self.ctx.schedule("interest", 60, self.deposit, "1")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        self.ctx.schedule("interest", 60, self.deposit)  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
        self.ctx.schedule("interest", "soon", self.deposit, 1)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


class Loan(Entity[Balance], name="loan", timeout=60):
    def __init__(self, rate: float) -> None:
        self.rate = rate


def serve(system: ClusteredActorSystem) -> None:
    system.serve(Account)
    system.serve(Loan, 0.05)
    system.serve(Loan, rate=0.05)
    system.serve(Loan)  # type: ignore[arg-type] # pyright: ignore[reportCallIssue]
    system.serve(Loan, "high")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    system.serve(Account, 0.05)  # type: ignore[arg-type] # pyright: ignore[reportCallIssue]
    system.serve(Balance)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType, reportCallIssue]


async def call(system: ClusteredActorSystem, client: ClusterClient) -> None:
    ann = system.entity(Account, "ann")
    assert_type(await ann.deposit(1), int)
    assert_type(await client.entity(Account, "ann", call_timeout=1, idempotency_key="one").deposit(amount=1), int)
    await ann.deposit("1")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await ann.deposit()  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
    await ann.withdraw(1)  # type: ignore[attr-defined] # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
    text: str = await ann.deposit(1)  # type: ignore[assignment] # pyright: ignore[reportAssignmentType]
    ann.deposit(1)  # type: ignore[unused-coroutine] # pyright: ignore[reportUnusedCoroutine]
    system.entity(Account, len(text))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
