"""Type parameters in annotations that are strings."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import pytest

from casty_trio import ClusteredActorSystem, Entity
from casty_trio.stores import MemoryStore


class Slot[S](Entity[S]):
    async def swap(self, value: S) -> S:
        old, self.state = self.state, value
        return old


class Key(Slot[list[UUID]]):
    pass


class Shelf:
    class Slot[S](Entity[S]):
        async def swap(self, value: S) -> S:
            old, self.state = self.state, value
            return old


class ShelfKey(Shelf.Slot[list[UUID]]):
    pass


@pytest.mark.parametrize("cls", [Key, ShelfKey])
async def test_method_may_use_the_type_parameter_of_its_class(cls: Any) -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(cls)
        await system.entity(cls, "a").swap([UUID(int=1)])
        assert await system.entity(cls, "a").swap([]) == [UUID(int=1)]
