"""A node with durable entities in a separate process; see `tests.cluster.membership.chaos.child`."""

from casty_trio import Behaviors, ClusteredActorSystem
from tests.cluster.membership.chaos.child import Child, make
from tests.durable.engine.processes.deposits import KINDS, NUM_SHARDS
from tests.durable.engine.processes.transfers import wallet

MODULE = "tests.durable.engine.processes.child"


class DurableChild(Child):
    """A node with a store. The option `store` is a connection string or a path."""

    def make(self) -> ClusteredActorSystem:
        return make(self.options, store=self.options["store"], insecure=True)  # the clients do not use the store

    def populate(self, system: ClusteredActorSystem) -> None:
        for name, entity in KINDS.items():
            system.spawn(Behaviors.sharded(entity, num_shards=NUM_SHARDS), name)
        system.spawn(Behaviors.sharded(wallet, num_shards=NUM_SHARDS), "wallet")


if __name__ == "__main__":
    DurableChild.main()
