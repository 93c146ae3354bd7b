"""The entities and the workflow for the tests of `SyncClient`, and a node that serves them in a process of its own."""

import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import anyio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Queue, Workflow

ROOT = Path(__file__).parents[2]
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


class SoldOutError(ApplicationError):
    pass


@dataclass
class Contents:
    items: list[str] = field(default_factory=list)


@dataclass
class Added:
    item: str


def renamed(method: Callable[[Cart], Awaitable[int]]) -> Callable[[Cart], Awaitable[int]]:
    async def wrapper(self: Cart) -> int:
        return await method(self)

    return wrapper


class Cart(Entity[Contents]):
    async def add(self, item: str) -> int:
        self.state.items.append(item)
        self.ctx.emit(Added(item))
        return len(self.state.items)

    @renamed
    async def count(self) -> int:
        return len(self.state.items)

    async def refuse(self) -> None:
        raise SoldOutError("no tea")

    async def hang(self) -> None:
        await anyio.sleep_forever()

    async def trace_id(self) -> str:
        return str(trace.get_current_span().get_span_context().trace_id)


class Greeting(Workflow[str, str]):
    async def run(self, word: str) -> str:
        return f"{word} {(await self.ctx.receive(Added)).item}"


class Delivery(Workflow[str, str], queue=Queue(limit=1)):
    async def run(self, item: str) -> str:
        return item


@contextmanager
def node(store: str) -> Generator[None]:
    """Run the node until the end of the block."""
    command = [sys.executable, "-c", f"from {__name__} import *; anyio.run(serve, sys.argv[1])", store]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            yield
        finally:
            process.kill()


async def serve(store: str) -> None:
    trace.set_tracer_provider(TracerProvider())
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Cart)
        system.serve(Greeting)
        system.serve(Delivery)
        await system.entity(Cart, "warm-up").count()
        print("ready", flush=True)
        await anyio.sleep_forever()
