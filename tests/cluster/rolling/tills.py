"""A service that reports each call. As a program, it runs one node with an instance, a sharded type and a singleton."""

from typing import Any

import anyio

from casty_trio import Actor, Behaviors, Call, ClusteredActorSystem, ServiceKey, idempotent, message, reentrant
from tests.cluster.membership.chaos.child import Child, emit


# The explicit name is the same in the test and in the program, where this module is `__main__`.
@message("tests:Till")
class Till(Actor):
    async def charge(self, label: str, seconds: float = 0.002) -> None:
        emit("handled", label=label)
        await anyio.sleep(seconds)

    @idempotent
    @reentrant
    async def price(self, label: str) -> None:
        await self.charge(label, 0.2)

    @idempotent
    @reentrant
    async def relay(self, kind: str, label: str) -> None:
        """Call from this node. If that call fails, so does this method, and its failure is not repeated."""
        await self.ctx.proxy(*target_of(kind, label)).price(label)


TILL: ServiceKey[Call[Till]] = ServiceKey("till")


@message("tests:MainTill")
class MainTill(Till):
    """The singleton."""


def target_of(kind: str, label: str) -> tuple[Any, ...]:
    """The arguments of ``proxy`` for a call by key, of a sharded actor, or of the singleton."""
    return {"key": (Till, TILL), "sharded": (Till, label), "singleton": (MainTill,)}[kind]


class TillNode(Child):
    def populate(self, system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.discoverable(Till, key=TILL))
        system.spawn(Behaviors.sharded(Till))
        system.client_receptionist().register_service(system.spawn(Behaviors.singleton(MainTill)))


if __name__ == "__main__":
    TillNode.main()
