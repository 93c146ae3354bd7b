"""An order that is paid only once, although its node crashes during the payment.

A stored timer makes the order call the payment service, and repeat the call with the same id until it gets the receipt.
"""

import os
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem

PATIENCE = 2.0
"""Seconds until the call is repeated. A real service needs more time, such as a minute."""


@dataclass(frozen=True)
class Pay:
    amount: int


@dataclass(frozen=True)
class Charge:
    """Sent by the timer."""


@dataclass(frozen=True)
class Paid:
    receipt: str


@dataclass(frozen=True)
class GetReceipt:
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Order:
    to_pay: int = 0
    receipt: str = ""


OrderMessage = Pay | Charge | Paid | GetReceipt


class PaymentService:
    """Stands in for an external service. It charges each order only once, even if it is called again."""

    def __init__(self) -> None:
        self.receipts: dict[str, str] = {}
        self.called = anyio.Event()

    async def charge(self, order_id: str, amount: int) -> str:
        print(f"charge {order_id}: {amount}")
        receipt = self.receipts.setdefault(order_id, f"receipt {len(self.receipts) + 1}")
        self.called.set()
        await anyio.sleep(0.1)
        return receipt


def order(service: PaymentService, order_id: str) -> Behavior[OrderMessage]:
    def on_command(ctx: ActorContext[OrderMessage], state: Order, message: OrderMessage) -> Order | Behavior[OrderMessage]:
        match message:
            case Pay(amount) if not state.to_pay:
                ctx.timers.once("charge", 0, Charge())  # stored together with the state
                return Order(to_pay=amount)
            case Charge():
                ctx.timers.once("charge", PATIENCE, Charge())
                ctx.pipe_to_self(service.charge(order_id, state.to_pay), mapper=Paid)
            case Paid(receipt) if not state.receipt:  # a slow call is repeated, and returns twice
                ctx.timers.cancel("charge")
                ctx.stash.unstash_all()
                return Order(state.to_pay, receipt)
            case GetReceipt(reply_to) if state.receipt:
                reply_to.tell(state.receipt)
            case GetReceipt():
                ctx.stash.add(message)  # the ask waits until the order is paid
            case _:
                pass
        return Behaviors.same()

    return Behaviors.durable_state(initial_state=Order(), on_command=on_command)


async def main(folder: Path) -> None:
    service = PaymentService()

    def node() -> ClusteredActorSystem:
        return ClusteredActorSystem("shop", store=folder / "shop.db")

    with anyio.CancelScope() as crash:
        async with node() as system:
            system.spawn(Behaviors.sharded(partial(order, service)), "order")
            system.entity_ref("order", "order-1").tell(Pay(30))
            await service.called.wait()
            crash.cancel()  # before the reply of the service
    print("── After a restart ──")
    async with node() as system:
        system.spawn(Behaviors.sharded(partial(order, service)), "order")
        receipt = await system.ask(system.entity_ref("order", "order-1"), GetReceipt)
        print(f"{receipt}, of {len(service.receipts)}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
