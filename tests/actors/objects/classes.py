"""Actors with methods that several tests use."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import anyio

from casty_trio import Actor, ActorRef, ApplicationError, Call, Directive, OneForOneStrategy, resource

RESUME = OneForOneStrategy(decider=lambda _: Directive.resume)


class TooMuchError(ApplicationError):
    limit: int

    def __init__(self, limit: int) -> None:
        super().__init__(f"at most {limit}")
        self.limit = limit


@dataclass(frozen=True)
class Entry:
    amount: int


class Counter(Actor):
    def __init__(self) -> None:
        self.entries: list[Entry] = []

    async def add(self, amount: int = 1, *, delay: float = 0) -> int:
        await anyio.sleep(delay)
        if amount > 100:
            raise TooMuchError(100)
        self.entries.append(Entry(amount))
        return sum(each.amount for each in self.entries)

    async def all(self) -> tuple[Entry, ...]:
        return tuple(self.entries)

    async def crash(self) -> None:
        raise KeyError("bug")

    async def add_to(self, other: ActorRef[Call[Counter]]) -> int:
        return await self.ctx.proxy(Counter, other).add(7)

    async def raise_unsendable(self) -> None:
        raise ApplicationError(object())

    async def quit(self) -> str:
        self.ctx.stop(self)
        return "bye"


class Tens(Counter):
    async def add(self, amount: int = 10, *, delay: float = 0) -> int:
        return await super().add(amount, delay=delay)


class Owner(Counter):
    """Has a resource with a task, which fails on request."""

    def __init__(self, log: list[str]) -> None:
        super().__init__()
        self.log = log

    @resource
    async def fuse(self) -> AsyncIterator[anyio.Event]:
        async def blow() -> None:
            await event.wait()
            raise OSError("blown")

        event = anyio.Event()
        async with anyio.create_task_group() as group:
            group.start_soon(blow)
            self.log.append("open")
            yield event
            await anyio.sleep(0.01)
            self.log.append("closed")
            group.cancel_scope.cancel()

    async def blow(self, then_wait: float = 0) -> None:
        self.fuse.set()
        if then_wait:
            await anyio.sleep(then_wait)
