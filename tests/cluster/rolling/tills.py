"""A service that reports each call. As a program, it runs one node with an instance."""

import anyio

from casty_trio import Actor, Behaviors, Call, ClusteredActorSystem, ServiceKey, message
from tests.cluster.membership.chaos.child import Child, emit


# The explicit name is the same in the test and in the program, where this module is `__main__`.
@message("tests:Till")
class Till(Actor):
    async def charge(self, label: str) -> None:
        emit("handled", label=label)
        await anyio.sleep(0.002)


TILL: ServiceKey[Call[Till]] = ServiceKey("till")


class TillNode(Child):
    def populate(self, system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.discoverable(Till, key=TILL))


if __name__ == "__main__":
    TillNode.main()
