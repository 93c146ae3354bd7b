"""A spy: an actor that receives an event for each message of another actor, and of its children if requested."""

import os
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio.events import SpyEvent


@dataclass(frozen=True)
class Deposit:
    amount: int


@dataclass(frozen=True)
class GetBalance:
    reply_to: ActorRef[int]


AccountMsg = Deposit | GetBalance


def account(balance: int = 0) -> Behavior[AccountMsg]:
    def receive(ctx: ActorContext[AccountMsg], msg: AccountMsg) -> Behavior[AccountMsg]:
        match msg:
            case Deposit(amount):
                return account(balance + amount)
            case GetBalance(reply_to):
                reply_to.tell(balance)
                return Behaviors.same()

    return Behaviors.receive(receive)


def manager() -> Behavior[str]:
    """Forwards orders to one child, which forwards them to another."""

    def setup(ctx: ActorContext[str]) -> Behavior[str]:
        shipper: ActorRef[str] = ctx.spawn(Behaviors.ignore(), "shipper")
        packer: ActorRef[str] = ctx.spawn(Behaviors.receive(lambda ctx, order: shipper.tell(order)), "packer")
        return Behaviors.receive(lambda ctx, order: packer.tell(order))

    return Behaviors.setup(setup)


def print_event(ctx: ActorContext[SpyEvent], event: SpyEvent) -> None:
    name = event.event if isinstance(event.event, str) else type(event.event).__name__
    print(f"spy: {event.actor_path} gets {name}")


async def main() -> None:
    async with ActorSystem("spies") as system:
        spy = system.spawn(Behaviors.receive(print_event), "spy")
        ref = system.spawn(Behaviors.spy(account(), spy), "account")
        ref.tell(Deposit(100))
        ref.tell(Deposit(50))
        balance = await system.ask(ref, GetBalance)
        await anyio.sleep(0.05)  # until the spy has handled its messages
        print(f"Balance: {balance}")

        system.spawn(Behaviors.spy(manager(), spy, spy_children=True), "manager").tell("order-1")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
