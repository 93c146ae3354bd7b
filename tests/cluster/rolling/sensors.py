"""Sharded actors, one of which can never open its resource. As a program, it runs one of their nodes."""

import math
from collections.abc import AsyncIterator

from casty_trio import Actor, Backoff, Behaviors, ClusteredActorSystem, OneForOneStrategy, message, resource
from casty_trio._base.refs.entity import shard_of
from casty_trio.cluster import ExplicitShards
from tests.cluster.membership.chaos.child import Child, emit, make

SHARDS = 10
BROKEN = "0"
BROKEN_SHARD = shard_of(BROKEN, SHARDS)
HEALTHY = [str(number) for number in range(1, 300)]


# The explicit name is the same in the test and in the program, where this module is `__main__`.
@message("tests:Sensor")
class Sensor(Actor):
    def __init__(self, node_id: str) -> None:
        self._node_id = node_id

    @resource
    async def connection(self) -> AsyncIterator[None]:
        if self.ctx.id == BROKEN:
            emit("handled", label="failed start")
            raise ConnectionRefusedError
        yield

    async def where(self) -> str:
        return self._node_id


class SensorNode(Child):
    """The shard of the broken sensor runs on n2 whenever that node is up."""

    def make(self) -> ClusteredActorSystem:
        return make(self.options, store=self.options["store"], insecure=True)  # the client does not use the store

    def populate(self, system: ClusteredActorSystem) -> None:
        strategy = OneForOneStrategy(max_restarts=math.inf, backoff=Backoff(0.1, 10))
        sensor = Behaviors.supervise(Behaviors.of(Sensor, system.node_id), strategy)
        system.spawn(Behaviors.sharded(sensor, num_shards=SHARDS, allocation=ExplicitShards({BROKEN_SHARD: "n2"})))


if __name__ == "__main__":
    SensorNode.main()
