"""Broadcasted actors: the ref from `spawn`, its messages, and asks with a tuple of replies."""

from typing import assert_type

from casty_trio import ActorContext, ActorRef, ActorSystem, Behaviors, ClusteredActorSystem
from casty_trio.actors import BroadcastRef
from tests.typing.messages import Add, Get, Message, counter, get


def spawned(system: ClusteredActorSystem) -> None:
    ref = system.spawn(Behaviors.broadcasted(counter()), "counters")
    assert_type(ref, BroadcastRef[Message])
    assert_type(system.spawn(counter(), "counter"), ActorRef[Message])
    plain_ref: ActorRef[Message] = ref
    plain_ref.tell(Add(1))
    ref.tell(Add(1))

    ref.tell("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    Behaviors.broadcasted(counter)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def asked(
    system: ActorSystem,
    node: ClusteredActorSystem,
    ctx: ActorContext[str],
    broadcast: BroadcastRef[Message],
    one: ActorRef[Message],
) -> None:
    by_node: tuple[int, ...] = await node.ask(broadcast, lambda r: Get(reply_to=r))
    assert_type(await node.ask(broadcast, get), tuple[int, ...])
    assert_type(await system.ask(broadcast, get), tuple[int, ...])
    assert_type(await ctx.ask(broadcast, get), tuple[int, ...])
    assert_type(await ctx.system.ask(broadcast, get), tuple[int, ...])
    assert_type(await node.ask(one, get), int)
    print(by_node)

    wrong: tuple[str, ...] = await node.ask(broadcast, lambda r: Get(reply_to=r))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    single: int = await node.ask(broadcast, get)  # type: ignore[assignment] # pyright: ignore[reportAssignmentType]
    print(wrong, single)
