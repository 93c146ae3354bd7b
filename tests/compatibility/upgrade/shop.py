"""The program of the nodes. Each method records the token of its call, and returns it."""

import os
from dataclasses import dataclass, field

import anyio

from casty_trio import (
    Actor,
    Behaviors,
    Call,
    ClusteredActorSystem,
    Entity,
    ServiceKey,
    idempotent,
    job,
    kept,
    shutdown_on_signals,
)
from tests.compatibility.upgrade.ledger import record, release

TIMEOUT = 30.0

WORK = 0.02
"""The seconds that a call takes, so that a move finds calls in the mailboxes."""

TIMER_DELAY = 15.0
"""The seconds after which a kept timer is due. Its node is often replaced meanwhile."""

NEIGHBOURS = 4
"""The number of ids to which a node passes tokens on."""


async def handle(token: str, sender: str | None = None) -> str:
    await anyio.sleep(WORK)
    record(token, sender)
    return token


def neighbour(token: str) -> str:
    """The id to which a token is passed on. It changes with each token, so that all nodes send to each other."""
    return f"id-{int(token.rpartition('/')[2]) % NEIGHBOURS}"


@dataclass
class Tokens:
    all: list[str] = field(default_factory=list)


class Account(Entity[Tokens], num_shards=12):
    async def add(self, token: str) -> str:
        self.state.all.append(token)
        return await handle(token)

    async def tokens(self) -> list[str]:
        return self.state.all


class Office(Entity[Tokens], num_shards=12):
    """Passes each token on in a stored tell."""

    async def post(self, token: str) -> str:
        self.ctx.tell(self.ctx.entity(Office, neighbour(token)).receive, token, release())
        return token

    async def receive(self, token: str, sender: str) -> None:
        self.state.all.append(token)
        record(token, sender)

    async def tokens(self) -> list[str]:
        return self.state.all


class Basket(Actor):
    content = kept(Tokens, save_every=60)  # so that the moves have to save

    async def add(self, token: str) -> str:
        await handle(token)
        self.content.all.append(token)
        return token

    async def tokens(self) -> list[str]:
        return self.content.all


class Alarm(Actor):
    """Gets a single call, so that only its timer can start it again."""

    is_set = kept(bool, save_every=60)

    async def set(self, token: str) -> str:
        self.is_set = True
        self.ctx.schedule_kept("ring", TIMER_DELAY, self._ring, token, release())
        return token

    async def _ring(self, token: str, sender: str) -> None:
        self.is_set = False
        record(token, sender, is_timer=True)


class Recorder(Actor):
    async def add(self, token: str, sender: str | None = None) -> str:
        return await handle(token, sender)

    @idempotent
    async def put(self, token: str) -> str:
        return await handle(token)


class Room(Recorder):
    """A sharded actor without a stored state."""

    async def ping(self) -> None:
        pass


class Hall(Actor):
    """Passes each token on in an awaited call."""

    async def relay(self, token: str) -> str:
        return await self.ctx.proxy(Room, neighbour(token), call_timeout=TIMEOUT).add(token, release())


class Manager(Recorder):
    """The singleton."""


class Till(Recorder):
    """The service, with an instance on each node."""


TILL: ServiceKey[Call[Till]] = ServiceKey("till")


@job
async def deliver(token: str) -> str:
    return await handle(token)


async def main(store: str) -> None:
    async with ClusteredActorSystem("shop", store=store) as system, shutdown_on_signals(system):
        system.serve(Account)
        system.serve(Office)
        system.serve(deliver)
        for cls in (Basket, Alarm, Room, Hall):
            system.spawn(Behaviors.sharded(cls, num_shards=12))
        system.spawn(Behaviors.discoverable(Till, key=TILL))
        system.client_receptionist().register_service(system.spawn(Behaviors.singleton(Manager)))
        await system.wait_for(1)
        os.write(1, b"serving")
        await anyio.sleep_forever()
