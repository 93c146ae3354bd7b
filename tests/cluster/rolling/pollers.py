"""Entities whose children poll, and a client that keeps asking them. As a program, it runs one of their nodes."""

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import anyio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio._base.refs.entity import shard_of
from casty_trio.errors import AskError
from tests.cluster.membership.chaos.child import Child
from tests.node.test_pollers_on_both_loops import WAYS, Pollers, Where

SHARDS = 20


def spawn_devices(system: ClusteredActorSystem) -> None:
    def device(name: str) -> Behavior[Where]:
        return Pollers(WAYS[int(name) % 3], "child").behavior(system.node_id)

    system.spawn(Behaviors.sharded(device, num_shards=SHARDS), "devices")


class Askers:
    """Asks each of ``count`` devices once a second."""

    def __init__(self, client: ClusterClient, count: int) -> None:
        self.failed: list[AskError] = []
        self._client = client
        self._hosts = dict.fromkeys(map(str, range(count)), "")

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        async with anyio.create_task_group() as tasks:
            for name in self._hosts:
                tasks.start_soon(self._keep_asking, name)
                await anyio.sleep(1 / len(self._hosts))
            yield
            tasks.cancel_scope.cancel()

    async def wait_balanced(self, nodes: int) -> None:
        with anyio.move_on_after(60):
            while self._loads() != [SHARDS // nodes] * nodes:  # noqa: ASYNC110 - the replies show it
                await anyio.sleep(0.2)
        assert self._loads() == [SHARDS // nodes] * nodes

    def _loads(self) -> list[int]:
        homes = {(shard_of(name, SHARDS), host) for name, host in self._hosts.items()}
        return list(Counter(host for _, host in homes).values())

    async def _keep_asking(self, name: str) -> None:
        ref: ActorRef[Where] = self._client.entity_ref("devices", name)
        while True:
            try:
                self._hosts[name] = await self._client.ask(ref, Where)
            except AskError as error:
                self.failed.append(error)
            await anyio.sleep(1)


class PollingNode(Child):
    def populate(self, system: ClusteredActorSystem) -> None:
        spawn_devices(system)


if __name__ == "__main__":
    PollingNode.main()
