"""The program of the nodes. Each method records the token of its call, and returns the release of its node."""

import os
from dataclasses import dataclass, field
from pathlib import Path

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

LEDGER = "handled.txt"
"""The file with a line for each handled call whose actor stores nothing."""

WORK = 0.02
"""The seconds that a call takes, so that a move finds calls in the mailboxes."""


def release() -> str:
    return os.environ["UPGRADE_RELEASE"]


def record(token: str) -> None:
    # The processes share the file. Each line is a single write at its end, so lines do not mix.
    with Path(os.environ["UPGRADE_FOLDER"], LEDGER).open("ab", buffering=0) as ledger:
        ledger.write(f"{token}\n".encode())


async def handle(token: str) -> str:
    await anyio.sleep(WORK)
    record(token)
    return release()


@dataclass
class Tokens:
    all: list[str] = field(default_factory=list)


class Account(Entity[Tokens], num_shards=12):
    async def add(self, token: str) -> str:
        self.state.all.append(token)
        return release()

    async def tokens(self) -> list[str]:
        return self.state.all


class Basket(Actor):
    content = kept(Tokens, save_every=60)  # so that the moves have to save

    async def add(self, token: str) -> str:
        await anyio.sleep(WORK)
        self.content.all.append(token)
        return release()

    async def tokens(self) -> list[str]:
        return self.content.all


class Recorder(Actor):
    async def add(self, token: str) -> str:
        return await handle(token)

    @idempotent
    async def put(self, token: str) -> str:
        return await handle(token)


class Room(Recorder):
    """A sharded actor without a stored state."""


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
        system.serve(deliver)
        system.spawn(Behaviors.sharded(Basket, num_shards=12))
        system.spawn(Behaviors.sharded(Room, num_shards=12))
        system.spawn(Behaviors.discoverable(Till, key=TILL))
        system.client_receptionist().register_service(system.spawn(Behaviors.singleton(Manager)))
        await system.wait_for(1)
        os.write(1, b"serving")
        await anyio.sleep_forever()
