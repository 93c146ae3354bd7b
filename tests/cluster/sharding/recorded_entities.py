"""Entities that record their starts, stops and messages."""

from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors
from casty_trio.cluster import EntityInfo

Ctx = ActorContext[Any]


@dataclass(frozen=True)
class Record:
    """Makes the entity record the number, after `work` seconds. The other fields make it stash the message, fail, be
    passivated or stop.
    """

    number: int
    work: float = 0.0
    passivate: bool = False
    stop: bool = False
    stash: bool = False
    fail: bool = False


@dataclass(frozen=True)
class Close:
    """The stop message. The entity stops after `linger` seconds."""

    linger: float = 0.0


@dataclass(frozen=True)
class GetActorNumber:
    """Requests the number of the entity's current actor; the first one is 1."""

    reply_to: ActorRef[int]
    work: float = 0.0


@dataclass(frozen=True)
class GetInfo:
    """Requests `ctx.entity_info`."""

    reply_to: ActorRef[EntityInfo]


Msg = Record | Close | GetActorNumber | GetInfo


class Diary:
    """A record of all entities of a type.

    Attributes:
        lines: entity id, number of the actor, and the recorded number or "close", in order.
        living: the running actors, by entity id and number.
        max_living: the highest number of actors that ran at the same time.
    """

    def __init__(self) -> None:
        self.lines: list[tuple[str, int, object]] = []
        self.living: set[tuple[str, int]] = set()
        self.max_living = 0
        self._starts: dict[str, int] = {}

    def handled(self, entity_id: str) -> list[object]:
        """The numbers that all actors of an entity have recorded."""
        return [entry for each, _, entry in self.lines if each == entity_id and isinstance(entry, int)]

    def actors(self, entity_id: str) -> int:
        """The number of actors that the entity has had."""
        return self._starts.get(entity_id, 0)

    def behavior(self, entity_id: str) -> Behavior[Msg]:  # noqa: C901 - one case for each message
        """The factory of the entities."""
        actor = self._starts[entity_id] = self.actors(entity_id) + 1

        def note(entry: object) -> None:
            self.lines.append((entity_id, actor, entry))

        def start(_: Ctx) -> None:
            if any(each == entity_id for each, _ in self.living):
                pytest.fail(f"S1: two actors of {entity_id}")  # not an Exception, so the actor does not handle it
            self.living.add((entity_id, actor))
            self.max_living = max(self.max_living, len(self.living))

        def stopped(_: Ctx) -> None:
            self.living.discard((entity_id, actor))

        async def receive(ctx: Ctx, message: Msg) -> Behavior[Msg]:
            match message:
                case Record():
                    if message.work:
                        await trio.sleep(message.work)
                    if message.stash:
                        ctx.stash.add(message)
                        return Behaviors.same()
                    if message.fail:
                        raise RuntimeError("kaputt")
                    note(message.number)
                    if message.passivate:
                        ctx.passivate()
                    return Behaviors.stopped() if message.stop else Behaviors.same()
                case GetActorNumber(reply_to, work):
                    await trio.sleep(work)
                    reply_to.tell(actor)
                case GetInfo(reply_to):
                    reply_to.tell(ctx.entity_info)
                case Close(linger):
                    note("close")
                    await trio.sleep(linger)
                    return Behaviors.stopped()
            return Behaviors.same()

        return Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=start, post_stop=stopped)
