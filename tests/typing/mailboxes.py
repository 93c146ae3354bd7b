"""Mailboxes as channels: the types of both sides, and their variance."""

from typing import assert_type

import trio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behaviors, MailboxReceiveChannel, Terminated
from casty_trio.actors import MailboxSendChannel, open_mailbox
from tests.typing.messages import Add, Message


async def sides() -> None:
    send, receive = open_mailbox[Message](10)
    assert_type(send, MailboxSendChannel[Message])
    assert_type(receive.clone(), MailboxReceiveChannel[Message])
    await send.send(Add(1))
    assert_type(await receive.receive(), Message)
    async for message in receive:
        assert_type(message, Message)

    await send.send("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    send.send_nowait(1)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    send.clone().send_nowait(None)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    len(receive.receive_nowait())  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    len(await receive.receive())  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def produce(adds: MailboxSendChannel[Add], messages: trio.abc.SendChannel[Message]) -> None: ...
def consume(messages: MailboxReceiveChannel[Message], adds: trio.abc.ReceiveChannel[Add]) -> None: ...


def variance() -> None:
    send_message, receive_message = open_mailbox[Message](10)
    send_add, receive_add = open_mailbox[Add](10)
    produce(send_message, send_message)
    consume(receive_add, receive_add)

    produce(send_add, send_add)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    consume(receive_message, receive_message)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def count(ctx: ActorContext[Message], mailbox: MailboxReceiveChannel[Message]) -> None: ...
async def watch(ctx: ActorContext[Add | Terminated], mailbox: MailboxReceiveChannel[Add | Terminated]) -> None: ...
async def only_adds(ctx: ActorContext[Message], mailbox: MailboxReceiveChannel[Add]) -> None: ...


def tasks(system: ActorSystem) -> None:
    ref = system.spawn(Behaviors.task(count))
    assert_type(ref, ActorRef[Message])
    system.spawn(Behaviors.task(watch, on_terminated=lambda signal: signal)).tell(Add(1))

    ref.tell("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    Behaviors.task(only_adds)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.task(count, on_terminated=str)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
