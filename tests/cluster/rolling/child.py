"""A node of the workload in its own process. It writes a line for each message that it has handled."""

from casty_trio import ClusteredActorSystem
from tests.cluster.membership.chaos.child import Child, emit
from tests.cluster.rolling.workload import spawn_actors


class BusyNode(Child):
    def populate(self, system: ClusteredActorSystem) -> None:
        spawn_actors(system, lambda label: emit("handled", label=label))


if __name__ == "__main__":
    BusyNode.main()
