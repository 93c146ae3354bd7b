"""An entity whose method runs a function of the test, and a node that serves it."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, TypeAlias, TypeVar

import anyio

from casty_trio import ApplicationError, ClusteredActorSystem, Entity
from casty_trio._monitoring.stored_values import plain_value
from casty_trio.stores import MemoryStore, StateStore
from casty_trio.testing import TestSystem

N = TypeVar("N", bound=ClusteredActorSystem)

TIME_LIMIT = 8


@dataclass
class Page:
    lines: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Written:
    line: str


class PageFullError(ApplicationError):
    pass


Script: TypeAlias = Callable[["Notebook"], Awaitable[object]]


class Notebook(Entity[Page], timeout=TIME_LIMIT, num_shards=2):
    def __init__(self, scripts: list[Script]) -> None:
        self.scripts = scripts

    async def write(self, line: str) -> int:
        self.state.lines.append(line)
        return len(self.state.lines)

    async def read(self) -> list[str]:
        return self.state.lines

    async def run(self, script: int) -> Any:
        return await self.scripts[script](self)

    def _other(self, owner: str) -> Notebook:
        return self.ctx.entity(Notebook, owner)


class Desk(Generic[N]):
    """A node that serves `Notebook`."""

    def __init__(self, node: N, store: StateStore) -> None:
        self.node, self.store = node, store
        self.scripts: list[Script] = []
        node.serve(Notebook, self.scripts)
        self.ann, self.bob = node.entity(Notebook, "ann"), node.entity(Notebook, "bob")

    def add(self, script: Script) -> int:
        """Return the argument with which `Notebook.run` runs a function."""
        self.scripts.append(script)
        return len(self.scripts) - 1

    async def run(self, script: Script) -> Any:
        """Run a function as a method of Ann's notebook."""
        return await self.ann.run(self.add(script))

    async def tell(self, script: Script) -> None:
        """Let Bob's notebook tell Ann's to run a function, and then to write "later"."""

        async def send(self: Notebook) -> None:
            self.ctx.tell(self._other("ann").run, number)
            self.ctx.tell(self._other("ann").write, "later")

        number = self.add(script)
        await self.bob.run(self.add(send))
        await anyio.sleep(0.5)

    async def stored_lines(self) -> list[str]:
        """The lines of Ann's notebook in the store."""
        stored = await self.store.read("Notebook", "ann")
        return [] if stored is None or stored.state is None else list(plain_value(stored.state)["value"]["lines"])

    async def stored_events(self) -> list[str]:
        return [plain_value(each.event)["value"]["line"] for each in await self.store.replay("Notebook", "ann", 0, 100)]


@asynccontextmanager
async def open_desk(store: MemoryStore | None = None) -> AsyncGenerator[Desk[TestSystem]]:
    async with TestSystem(store=store) as node:
        yield Desk(node, node.store)
