"""Clients with local actors, for the tests of these actors."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ShardEnvelope
from tests.sim.shop import Ctx


@dataclass(frozen=True)
class News:
    """A string for the followers of a newspaper."""

    text: str


@dataclass(frozen=True)
class Question:
    """Requests a reply."""

    text: str
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Follow:
    """Adds an actor to the followers."""

    follower: ActorRef[News | Question]


@dataclass(frozen=True)
class Print:
    """Sends a string to all followers."""

    text: str


@dataclass(frozen=True)
class AskThem:
    """Asks the first follower, and forwards its reply."""

    text: str
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Followers:
    """Requests the refs of all followers."""

    reply_to: ActorRef[tuple[ActorRef[News | Question], ...]]


Paper = Follow | Print | AskThem | Followers


def newspaper(entity_id: str) -> Behavior[Paper]:
    """Entity that sends `News` to its followers, which can be actors of nodes and of clients."""

    def with_followers(followers: tuple[ActorRef[News | Question], ...]) -> Behavior[Paper]:
        async def receive(ctx: Ctx, message: Paper) -> Behavior[Paper]:
            match message:
                case Follow(follower):
                    return with_followers((*followers, follower))
                case Print(text):
                    for follower in followers:
                        follower.tell(News(text))
                case AskThem(text, reply_to):
                    reply_to.tell(await ctx.ask(followers[0], lambda r: Question(text, r), timeout=2.0))
                case Followers(reply_to):
                    reply_to.tell(followers)
            return Behaviors.same()

        return Behaviors.receive(receive)

    return with_followers(())


def reader(received: list[str]) -> Behavior[News | Question]:
    """Actor that records news and replies to questions."""

    def receive(ctx: Ctx, message: News | Question) -> None:
        match message:
            case News(text):
                received.append(text)
            case Question(text, reply_to):
                reply_to.tell(text.upper())

    return Behaviors.receive(receive)


def to(make: Callable[[ActorRef[Any]], Any]) -> Callable[[ActorRef[Any]], ShardEnvelope[Any]]:
    return lambda reply_to: ShardEnvelope("daily", make(reply_to))


def question(text: str) -> Callable[[ActorRef[Any]], Any]:
    return lambda reply_to: Question(text, reply_to)


Papers = ActorRef[ShardEnvelope[Paper]]


def papers_of(client: ClusterClient) -> Papers:
    return client.entity_ref("paper", num_shards=5)
