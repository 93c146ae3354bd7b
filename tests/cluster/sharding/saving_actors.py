"""Actors that save in each kind of clean-up, and the database that records their loads and saves."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Final

import anyio

from casty_trio import Actor, ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, resource

KINDS: Final = ("resource", "hook", "message")


@dataclass
class Database:
    """Each save takes ``seconds``. The lists have the times of the loads, the saves, and the ends of all attempts."""

    seconds: float
    loaded: list[float] = field(default_factory=list)
    saved: list[float] = field(default_factory=list)
    ended: list[float] = field(default_factory=list)
    visits: int = 0
    rollback: float = 0.0

    async def save(self) -> None:
        try:
            await anyio.sleep(self.seconds)
            self.saved.append(anyio.current_time())
        except anyio.get_cancelled_exc_class():
            await anyio.sleep(self.rollback)
            raise
        finally:
            self.ended.append(anyio.current_time())


class Session(Actor):
    def __init__(self, database: Database) -> None:
        self._database = database

    @resource
    async def _row(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await self._database.save()

    async def visit(self) -> None:
        pass


def saver(database: Database, kinds: str) -> Behavior[str]:
    """Saves in each place that ``kinds`` names. The resource belongs to a child."""

    async def receive(ctx: ActorContext[str], text: str) -> Behavior[str]:
        if text == "stop":
            await database.save()
            return Behaviors.stopped()
        if text == "hang":
            await anyio.sleep_forever()
        if text == "passivate":
            ctx.passivate()
        database.visits += text == "visit"
        return Behaviors.same()

    def setup(ctx: ActorContext[str]) -> Behavior[str]:
        database.loaded.append(anyio.current_time())
        if "resource" in kinds:
            ctx.spawn(Behaviors.of(Session, database))
        return Behaviors.receive(receive)

    behavior = Behaviors.setup(setup)
    return Behaviors.with_lifecycle(behavior, post_stop=lambda ctx: database.save()) if "hook" in kinds else behavior


def spawn(
    system: ClusteredActorSystem, database: Database, kinds: str, host: str = "sharded", **options: Any
) -> ActorRef[str]:
    """Spawn a `saver` as a "sharded" type or as a "singleton", and return the ref of one actor."""
    if "message" in kinds:
        options["stop_message"] = "stop"
    if host == "singleton":
        return system.spawn(Behaviors.singleton(saver(database, kinds), **options), "singleton")

    def create(entity_id: str) -> Behavior[str]:
        return saver(database, kinds)

    system.spawn(Behaviors.sharded(create, num_shards=1, **options), "saver")
    return system.entity_ref("saver", "ann")
