"""Messages and behaviours for the tests of broadcasts."""

from dataclasses import dataclass
from typing import Any

import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio.actors import BroadcastRef
from tests.cluster.membership.simulated_clusters import Cluster
from tests.helpers.internals import broadcast_ref_of


@dataclass(frozen=True)
class News:
    number: int


@dataclass(frozen=True)
class GetNews:
    reply_to: ActorRef[tuple[int, ...]]


@dataclass(frozen=True)
class Count:
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Fail:
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Hang:
    """The actor does not reply."""

    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Relay:
    """Makes the actor send `News` to another ref."""

    to: ActorRef[Any]
    number: int


Message = News | GetNews | Count | Fail | Hang | Relay


def listener(numbers: tuple[int, ...] = ()) -> Behavior[Message]:
    """Remembers the numbers that it receives, in order."""

    def receive(ctx: ActorContext[Message], message: Message) -> Behavior[Message] | None:
        match message:
            case News(number):
                return listener((*numbers, number))
            case GetNews(reply_to):
                reply_to.tell(numbers)
            case Count(reply_to):
                reply_to.tell(len(numbers))
            case Fail():
                raise RuntimeError("no news")
            case Hang():
                pass
            case Relay(to, number):
                to.tell(News(number))
        return None

    return Behaviors.receive(receive)


def spawn_listener(system: ClusteredActorSystem) -> BroadcastRef[Message]:
    """Spawn the broadcasted actor on a node."""
    return system.spawn(Behaviors.broadcasted(listener()), "news")


def broadcast_ref(cluster: Cluster, node: str) -> BroadcastRef[Message]:
    """The broadcast ref of a node, whether or not its own actor is spawned."""
    found: Any = broadcast_ref_of(cluster.systems[node], "news")
    assert isinstance(found, BroadcastRef)
    return found


async def received_by(system: ClusteredActorSystem, timeout: float = 5.0) -> tuple[int, ...]:
    """The numbers that the actor of a node has received."""
    actor = system.actor_at("/news")
    assert actor is not None
    numbers: tuple[int, ...] = await system.ask(actor, lambda r: GetNews(r), timeout=timeout)
    return numbers


async def wait_delivered() -> None:
    """Wait until all messages have arrived."""
    await trio.sleep(2.0)
