"""A program for `casty-trio node`: actors that keep numbers in memory, and write them to a file at their end."""

import os
from collections.abc import AsyncIterator

import anyio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource


class Notebook(Actor):
    @resource
    async def _numbers(self) -> AsyncIterator[list[int]]:
        file = anyio.Path(os.environ["NOTEBOOKS"], type(self).__name__)
        numbers = [int(word) for word in (await file.read_text()).split()]
        try:
            yield numbers
        finally:
            await anyio.sleep(0.3)  # a slow database
            await file.write_text(" ".join(map(str, numbers)))

    async def add(self, number: int) -> None:
        self._numbers.append(number)

    async def read(self) -> list[int]:
        return self._numbers


class Index(Notebook):
    pass


def serve(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(Notebook))
    system.client_receptionist().register_service(system.spawn(Behaviors.singleton(Index)))
