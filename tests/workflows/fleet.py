"""Processes of nodes on a PostgreSQL server of their own, and the faults of both."""

import random
import subprocess
import sys
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Self, TypeVar

import trio

from casty_trio.errors import AskError
from tests.stores.postgres import crash

T = TypeVar("T")

ROOT: Final = Path(__file__).parents[2]
SECONDS_BETWEEN_FAULTS: Final = (4, 9)


class Fleet(ABC):
    """The database and ``size`` processes, which run ``program.main`` on each event loop in turn."""

    def __init__(self, server: Any, folder: Path, program: ModuleType, size: int) -> None:
        self.server = server
        self.store: str = server.get_uri()
        self.attempts = folder / "attempts"
        self.log = folder / "nodes.log"
        self.nodes: list[trio.Process] = []
        self.faults: Counter[str] = Counter()
        self._program = f"import sys, {program.__name__} as node; node.main(*sys.argv[1:])"
        self._size = size
        self._loops = cycle(("trio", "asyncio"))
        kill_one = partial(self.replace_nodes, 1)
        kill_all = partial(self.replace_nodes, size)
        stop_database = partial(self.restart_database, server.stop)
        crash_database = partial(self.restart_database, partial(crash, server))
        self._next_faults = cycle((crash_database, kill_one, stop_database, kill_one, kill_all, kill_one))

    @abstractmethod
    def arguments(self, loop: str) -> list[str]:
        """Return the arguments of ``main`` for the next process."""

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[Self]:
        try:
            await self.start_nodes()
            yield self
        finally:
            with trio.CancelScope(shield=True):
                for node in self.nodes:
                    node.kill()
                    await node.wait()

    async def start_nodes(self) -> None:
        """Start the missing nodes, and wait until they serve."""
        known = len(self.nodes)
        with self.log.open("ab") as log:
            while len(self.nodes) < self._size:
                command = [sys.executable, "-c", self._program, *self.arguments(next(self._loops))]
                self.nodes.append(await trio.lowlevel.open_process(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=log))
        for node in self.nodes[known:]:
            assert node.stdout is not None  # it is a pipe
            async with node.stdout:
                assert await node.stdout.receive_some(), f"a node has not started; see {self.log}"

    async def kill(self, number: int) -> None:
        assert [node.poll() for node in self.nodes] == [None] * self._size, f"a node has ended by itself; see {self.log}"
        for node in random.sample(self.nodes, number):
            node.kill()
            await node.wait()
            self.nodes.remove(node)
        self.faults["killed nodes"] += number

    async def replace_nodes(self, number: int) -> None:
        await self.kill(number)
        await trio.sleep(random.uniform(0, 2))
        await self.start_nodes()

    async def restart_database(self, stop: Callable[[], None]) -> None:
        await trio.to_thread.run_sync(stop)
        self.faults["restarts of the database"] += 1
        await trio.sleep(random.uniform(0, 3))
        await trio.to_thread.run_sync(self.server.ensure_postgres_running)

    async def cause_faults(self, seconds: float) -> None:
        """Cause faults until so many seconds are over. The last one may come later."""
        end = trio.current_time() + seconds
        while trio.current_time() < end:
            await trio.sleep(random.uniform(*SECONDS_BETWEEN_FAULTS))
            await next(self._next_faults)()


async def until_replied(call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except AskError:
            await trio.sleep(1)
