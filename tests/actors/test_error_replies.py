"""L5: a handler refuses a request with an `ApplicationError`, and its actor continues."""

from dataclasses import dataclass

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    MailboxReceiveChannel,
)
from casty_trio.errors import ActorFailedError
from tests.actors.objects.classes import TooMuchError

pytestmark = pytest.mark.anyio


@dataclass(frozen=True)
class Take:
    amount: int
    reply_to: ActorRef[int]


def stock(left: int = 10) -> Behavior[Take]:
    def receive(ctx: ActorContext[Take], message: Take) -> Behavior[Take]:
        if message.amount > left:
            raise TooMuchError(left)
        message.reply_to.tell(left - message.amount)
        return stock(left - message.amount)

    return Behaviors.receive(receive)


async def stock_task(ctx: ActorContext[Take], mailbox: MailboxReceiveChannel[Take]) -> None:
    left = 10
    async for message in mailbox:
        if message.amount > left:
            ctx.fail_ask(message.reply_to, TooMuchError(left))
        else:
            left -= message.amount
            message.reply_to.tell(left)


@pytest.mark.parametrize("behavior", [stock(), Behaviors.task(stock_task)], ids=["raise", "fail_ask"])
async def test_ask_raises_the_application_error_in_each_process(behavior: Behavior[Take]) -> None:
    """L5."""
    async with ClusteredActorSystem("shop", "127.0.0.1") as node, ClusterClient([node.self_node.address], "shop") as client:
        ref = node.spawn(behavior, "stock")
        node.client_receptionist().register_service(ref)
        assert await node.ask(ref, Take, 3) == 7
        with pytest.raises(TooMuchError, match="at most 7"):
            await node.ask(ref, Take, 8)
        with pytest.raises(TooMuchError, match="at most 7"):
            await client.ask(client.service_ref("/stock"), Take, 8)
        assert await node.ask(ref, Take, 1) == 6


async def test_application_error_ends_a_task_behaviour() -> None:
    async def take(ctx: ActorContext[Take], mailbox: MailboxReceiveChannel[Take]) -> None:
        raise TooMuchError((await mailbox.receive()).amount)

    async with ActorSystem() as system:
        with pytest.raises(ActorFailedError):
            await system.ask(system.spawn(Behaviors.task(take)), Take, 1)


async def test_application_error_for_a_stop_message_does_not_delay_the_stop(autojump_clock: MockClock) -> None:
    def receive(ctx: ActorContext[str], message: str) -> None:
        if message == "stop":
            raise TooMuchError(0)

    async with ClusteredActorSystem("shop", "127.0.0.1") as node:
        node.spawn(Behaviors.singleton(Behaviors.receive(receive), stop_message="stop"), "single").tell("first")
        await anyio.sleep(1)
    assert anyio.current_time() < 3
