"""Clients that change entities, remember the confirmed changes, and check at the end that all of them are stored."""

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Final

import trio

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from casty_trio.errors import AskError
from tests.cluster.membership.chaos.child import HOST, NAME
from tests.cluster.membership.chaos.processes import ChaosError, Processes
from tests.durable.engine.processes.deposits import KINDS, NUM_SHARDS, Command, Deposit, Read

__all__ = ["Clients", "connect_clients"]

CLIENTS: Final = 3
CALLERS: Final = 8
"""Tasks of each client. Each asks one entity after the other."""

PAUSE: Final = 0.02
TIMEOUT: Final = 10.0

Entity = tuple[str, str]


@asynccontextmanager
async def connect_clients(cluster: Processes, number: int, messages: list[type]) -> AsyncGenerator[list[ClusterClient]]:
    """Connect clients to the nodes. Each client has another first contact."""
    ports = [node.port for node in cluster.nodes.values()]
    async with AsyncExitStack() as stack:
        clients: list[ClusterClient] = []
        for first in (each % len(ports) for each in range(number)):
            contacts = [(HOST, port) for port in (*ports[first:], *ports[:first])]
            clients.append(await stack.enter_async_context(ClusterClient(contacts, NAME, messages=messages)))
        yield clients


class Clients:
    """Clients with several concurrent callers each.

    Parameters:
        entities: the number of entities of each kind.

    Attributes:
        confirmed: the numbers of the deposits with a reply.
        in_doubt: the numbers of the deposits whose ask has failed.
    """

    def __init__(self, entities: int) -> None:
        self.confirmed: dict[Entity, set[int]] = {}
        self.in_doubt: dict[Entity, set[int]] = {}
        for kind in KINDS:
            for number in range(entities):
                self.confirmed[kind, f"{kind}-{number}"] = set()
                self.in_doubt[kind, f"{kind}-{number}"] = set()
        self._clients: list[ClusterClient] = []
        self._numbers = count(1)

    def __repr__(self) -> str:
        counts = [sum(map(len, each.values())) for each in (self.confirmed, self.in_doubt)]
        return f"{counts[0]} confirmed and {counts[1]} deposits in doubt"

    @property
    def confirmations(self) -> int:
        """The number of confirmed deposits."""
        return sum(map(len, self.confirmed.values()))

    @asynccontextmanager
    async def connect(self, cluster: Processes) -> AsyncGenerator[None]:
        """Connect to the nodes."""
        async with connect_clients(cluster, CLIENTS, [Deposit, Read]) as self._clients:
            yield

    @asynccontextmanager
    async def load(self) -> AsyncGenerator[None]:
        """Change entities during the block, and wait for the last replies."""
        stopping = trio.Event()
        async with trio.open_nursery() as nursery:
            for client in self._clients:
                for _ in range(CALLERS):
                    nursery.start_soon(self._call, client, stopping)
            yield
            stopping.set()

    async def _call(self, client: ClusterClient, stopping: trio.Event) -> None:
        refs = {kind: _entities(client, kind) for kind in KINDS}
        entities = list(self.confirmed)
        while not stopping.is_set():
            number = next(self._numbers)
            entity = kind, entity_id = entities[number * 7919 % len(entities)]

            def deposit(reply_to: ActorRef[int], number: int = number, entity_id: str = entity_id) -> ShardEnvelope[Command]:
                return ShardEnvelope(entity_id, Deposit(number, reply_to))

            try:
                await client.ask(refs[kind], deposit, timeout=TIMEOUT)
            except AskError:
                self.in_doubt[entity].add(number)
            else:
                self.confirmed[entity].add(number)
            await trio.sleep(PAUSE)

    async def check(self, within: float) -> None:
        """Read all entities.

        Raises:
            ChaosError: a confirmed deposit is missing, a deposit is stored twice, or an entity does not reply.
        """
        problems: list[str] = []

        async def compare(entity: Entity) -> None:
            numbers = await self._read(*entity)
            found, confirmed = set(numbers), self.confirmed[entity]
            if len(found) < len(numbers):
                problems.append(f"{entity}: repeated: {sorted(number for number in found if numbers.count(number) > 1)}")
            if confirmed - found:
                problems.append(f"{entity}: confirmed, and missing: {sorted(confirmed - found)}")
            if found - confirmed - self.in_doubt[entity]:
                problems.append(f"{entity}: unknown: {sorted(found - confirmed - self.in_doubt[entity])}")

        with trio.move_on_after(within) as scope:
            async with trio.open_nursery() as nursery:
                for entity in self.confirmed:
                    nursery.start_soon(compare, entity)
        if scope.cancelled_caught:
            problems.append(f"some entities do not reply after {within:g} s")
        if problems:
            raise ChaosError("\n".join([repr(self), *problems]))

    async def _read(self, kind: str, entity_id: str) -> tuple[int, ...]:
        client = self._clients[0]

        def read(reply_to: ActorRef[tuple[int, ...]]) -> ShardEnvelope[Command]:
            return ShardEnvelope(entity_id, Read(reply_to))

        while True:
            try:
                return await client.ask(_entities(client, kind), read, timeout=TIMEOUT)
            except AskError:
                await trio.sleep(0.5)


def _entities(client: ClusterClient, kind: str) -> ActorRef[ShardEnvelope[Command]]:
    return client.entity_ref(kind, num_shards=NUM_SHARDS)
