"""`SyncClient`: calls of entities and workflows, and its iterators. No call needs an annotation."""

from dataclasses import dataclass
from typing import assert_type

from casty_trio import Entity, SyncClient, Workflow
from casty_trio.cluster import SyncEntity
from casty_trio.workflows import SyncWorkflowHandle, WorkflowInfo


@dataclass
class Balance:
    amount: int = 0


class Account(Entity[Balance]):
    async def deposit(self, amount: int, note: str = "") -> int:
        return self.state.amount


class Savings(Account):
    pass


class Loan(Entity[Balance]):
    async def repay(self) -> None: ...


class Checkout(Workflow[Balance, str]):
    async def run(self, argument: Balance) -> str:
        return ""


class Cleanup(Workflow[None, None]):
    async def run(self, argument: None) -> None: ...


def call_entities(client: SyncClient) -> None:
    ann = client.entity(Account, "ann", call_timeout=1, idempotency_key="one")
    assert_type(ann, SyncEntity[Account])
    assert_type(ann.call(Account.deposit, 1), int)
    assert_type(ann.call(Account.deposit, amount=1, note="rent"), int)
    assert_type(client.entity(Savings, "ann").call(Account.deposit, 1), int)
    assert_type(client.run(lambda cluster: cluster.entity(Account, "ann").deposit(1)), int)
    ann.call(Account.deposit, "1")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    ann.call(Account.deposit)  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
    ann.call(Account.deposit, 1, text="rent")  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
    ann.call(Loan.repay)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    ann.deposit(1)  # type: ignore[attr-defined] # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]


def call_workflows(client: SyncClient) -> None:
    checkout = client.workflow(Checkout, "order-17")
    assert_type(checkout, SyncWorkflowHandle[Balance, str])
    assert_type(checkout.start(Balance()), bool)
    assert_type(checkout.result(timeout=30), str)
    assert_type(client.workflow(Cleanup, "daily").start(), bool)
    checkout.start("all")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def iterate(client: SyncClient) -> None:
    assert_type(next(client.find(Account)), tuple[str, Balance])
    assert_type(next(client.find(Checkout, status="paused")), tuple[str, WorkflowInfo])
    assert_type(next(client.history(client.entity(Account, "ann"), Balance)), tuple[int, Balance])
    assert_type(next(client.follow(client.entity(Account, "ann"), Balance)), tuple[int, Balance])
