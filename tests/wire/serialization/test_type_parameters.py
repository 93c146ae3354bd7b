"""Type parameters in annotations that are strings."""

from __future__ import annotations

from uuid import UUID

from casty_trio import ClusteredActorSystem, Entity
from casty_trio.stores import MemoryStore


class Slot[S](Entity[S]):
    async def swap(self, value: S) -> S:
        old, self.state = self.state, value
        return old


class Key(Slot[list[UUID]]):
    pass


async def test_inherited_method_gets_the_type_argument_of_its_class() -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Key)
        await system.entity(Key, "a").swap([UUID(int=1)])
        assert await system.entity(Key, "a").swap([]) == [UUID(int=1)]
