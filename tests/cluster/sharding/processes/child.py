"""A member that hosts entities in a process of its own; see `tests.cluster.membership.chaos.child`."""

from casty_trio import Behaviors, ClusteredActorSystem
from tests.cluster.membership.chaos.child import Child
from tests.cluster.sharding.processes.items import NUM_SHARDS, ROLE, SHARD_TYPE, item

MODULE = "tests.cluster.sharding.processes.child"


class HostChild(Child):
    """A node with the role that hosts entities."""

    def populate(self, system: ClusteredActorSystem) -> None:
        super().populate(system)
        system.spawn(Behaviors.sharded(item, num_shards=NUM_SHARDS, role=ROLE), SHARD_TYPE)


if __name__ == "__main__":
    HostChild.main()
