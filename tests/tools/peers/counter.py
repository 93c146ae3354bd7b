"""The actor on our side of all comparisons."""

import os
import threading
from collections.abc import AsyncIterator

import anyio

from casty_trio import Actor, ApplicationError, Behavior, Behaviors, Call, ServiceKey, reentrant, resource


class RefusedError(ApplicationError):
    pass


class Counter(Actor):
    def __init__(self, total: int = 0, log: list[object] | None = None) -> None:
        self.total = total
        self._log = [] if log is None else log

    @resource
    async def connection(self) -> AsyncIterator[None]:
        yield
        self._log.append("close")

    async def on_start(self) -> None:
        self._log.append("on_start")

    async def add(self, amount: int) -> int:
        self.total += amount
        self._log.append(amount)
        return self.total

    async def add_later(self, amount: int) -> int:
        self.ctx.tell(self.add, amount)
        return self.total

    async def work(self, seconds: float) -> None:
        self._log.append("start")
        await anyio.sleep(seconds)
        self._log.append("end")

    @reentrant(limit=2)
    async def work_concurrently(self, seconds: float) -> None:
        await self.work(seconds)

    @reentrant
    async def count(self, limit: int) -> AsyncIterator[int]:
        for number in range(limit):
            yield number

    async def refuse(self) -> None:
        raise RefusedError

    async def fail(self) -> None:
        raise KeyError

    async def clear(self, items: list[int]) -> None:
        items.clear()

    async def process_and_thread(self) -> tuple[int, int]:
        return os.getpid(), threading.get_ident()


COUNTERS: ServiceKey[Call[Counter]] = ServiceKey("counters")


def new_counter(_name: str) -> Behavior[Call[Counter]]:
    return Behaviors.of(Counter)
