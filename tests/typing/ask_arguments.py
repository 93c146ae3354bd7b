"""Asks that pass the fields of the message as arguments: the type of the reply needs no annotation."""

from dataclasses import dataclass, field
from typing import NamedTuple, assert_type

import msgspec

from casty_trio import ActorContext, ActorRef, ActorSystem, ClusterClient, ShardEnvelope
from casty_trio.actors import BroadcastRef


@dataclass(frozen=True)
class Book:
    guest: str
    nights: float
    reply_to: ActorRef[bool]


class AsStruct(msgspec.Struct):
    guest: str
    reply_to: ActorRef[int]


class AsTuple(NamedTuple):
    guest: str
    reply_to: ActorRef[int]


@dataclass
class ReplyInTheMiddle:
    guest: str
    reply_to: ActorRef[int]
    nights: int = 1


@dataclass
class ReplyFirst:
    reply_to: ActorRef[int]
    nights: int = 1


@dataclass
class OptionalReply:
    guest: str
    nights: int = 1
    reply_to: ActorRef[int] | None = None


@dataclass(kw_only=True)
class Keywords:
    guest: str
    reply_to: ActorRef[int]


class KeywordStruct(msgspec.Struct, kw_only=True):
    guest: str
    reply_to: ActorRef[int]


@dataclass
class KeywordLast:
    guest: str
    reply_to: ActorRef[int]
    nights: int = field(default=1, kw_only=True)


@dataclass
class Group:
    guests: list[str | None]
    reply_to: ActorRef[int]


@dataclass
class Other:
    guest: str
    reply_to: ActorRef[int]


Message = (
    Book
    | AsStruct
    | AsTuple
    | ReplyInTheMiddle
    | ReplyFirst
    | OptionalReply
    | Keywords
    | KeywordStruct
    | KeywordLast
    | Group
)


async def replies(
    system: ActorSystem,
    client: ClusterClient,
    ctx: ActorContext[int],
    ref: ActorRef[Message],
    broadcast: BroadcastRef[Message],
) -> None:
    assert_type(await system.ask(ref, Book, "ann", 3), bool)
    assert_type(await client.ask(ref, Book, "ann", 3, timeout=1), bool)
    assert_type(await client.entity_ask(ref, Book, "ann", 3, timeout=1), bool)
    assert_type(await ctx.system.ask(ref, Book, "ann", 3, timeout=1), bool)
    assert_type(await ctx.ask(ref, AsStruct, "ann"), int)
    assert_type(await system.ask(broadcast, AsStruct, "ann"), tuple[int, ...])
    assert_type(await system.ask(ref, ReplyFirst), int)
    assert_type(await system.ask(ref, OptionalReply, "ann", 2), int)
    assert_type(await system.ask(ref, KeywordLast, "ann"), int)
    assert_type(await system.ask(ref=ref, msg_factory=ReplyFirst), int)


async def mistakes(system: ActorSystem, ref: ActorRef[Message], region: ActorRef[ShardEnvelope[Message]]) -> None:
    await system.ask(ref, Book, 3, "ann")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, Book, "ann")  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, Other, "ann")  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, ReplyFirst, 5)  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, ReplyInTheMiddle, "ann", 2)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType, reportCallIssue]
    # pyright misses this mistake, which raises UsageError.
    await system.ask(ref, OptionalReply, "ann")  # type: ignore[arg-type, call-arg]
    await system.ask(ref, Keywords, "ann")  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, KeywordStruct, "ann")  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(ref, lambda r: ReplyFirst(r, 2), 5.0)  # type: ignore[arg-type, call-arg, misc] # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ask(region, AsStruct, "ann")  # type: ignore[arg-type, call-arg] # pyright: ignore[reportArgumentType, reportCallIssue]


async def limits_of_the_checkers(system: ActorSystem, ref: ActorRef[Message]) -> None:
    """Correct calls that one checker refuses, which docs/reference/actors.md mentions."""
    assert_type(await system.ask(ref, Group, ["a"]), int)  # type: ignore[arg-type, call-arg]
    assert_type(await system.ask(ref, ReplyInTheMiddle, "ann"), int)  # pyright: ignore[reportArgumentType, reportAssertTypeFailure, reportCallIssue]
    assert_type(await system.ask(ref, AsTuple, "ann"), int)  # pyright: ignore[reportArgumentType, reportAssertTypeFailure, reportCallIssue]
