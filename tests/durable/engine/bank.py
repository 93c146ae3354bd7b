"""A simulated cluster of durable accounts."""

from collections.abc import Callable

import anyio
from anyio.abc import TaskGroup

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, Passivation, Settings, ShardEnvelope
from casty_trio.actors import Env
from casty_trio.stores import StateStore
from casty_trio.testing import Simulation
from tests.durable.engine.accounts import Command, account_entity
from tests.helpers.internals import entity_home

PORT = 25520
NAMES = ("n1", "n2", "n3")
OWNERS = ("ann", "bob", "cat", "dan", "eve", "fay")
"""Accounts in all three shards."""


class Bank:
    """Three nodes with the sharded type "account", which share a store."""

    def __init__(
        self,
        sim: Simulation,
        store: StateStore,
        passivation: Passivation | None = None,
        settings: Settings | None = None,
    ) -> None:
        self._sim = sim
        self._settings = settings
        self._store = store
        self._passivation = passivation
        self.systems: dict[str, ClusteredActorSystem] = {}
        self.refs: dict[str, ActorRef[ShardEnvelope[Command]]] = {}

    async def run(self, env: Env, name: str) -> None:
        """The program of one node."""
        seeds = [(each, PORT) for each in NAMES]
        async with ClusteredActorSystem(
            "bank",
            name,
            PORT,
            name,
            seed_nodes=seeds,
            insecure=True,
            on_downed="rejoin",
            env=env,
            store=self._store,
            settings=self._settings,
        ) as system:
            kind = Behaviors.sharded(account_entity, num_shards=3, passivation=self._passivation)
            self.systems[name], self.refs[name] = system, system.spawn(kind, "account")
            await anyio.sleep_forever()

    async def start(self, nursery: TaskGroup) -> None:
        for name in NAMES:
            nursery.start_soon(self._sim.host(name).run, self.run)
        while len(self.systems) < len(NAMES):  # noqa: ASYNC110 - in virtual time
            await anyio.sleep(0.1)
        await self.systems["n1"].wait_for(len(NAMES))

    async def ask(self, name: str, make: Callable[[ActorRef[int]], Command], timeout: float = 30.0) -> int:
        def envelope(reply_to: ActorRef[int]) -> ShardEnvelope[Command]:
            return ShardEnvelope("ann", make(reply_to))

        return await self.systems[name].ask(self.refs[name], envelope, timeout=timeout)

    @property
    def home(self) -> str:
        member = entity_home(self.systems["n1"], "account", "ann")
        assert member is not None
        return member.node_id
