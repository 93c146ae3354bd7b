"""``sys.exit`` in a step, a method or a resource is a failure of that code, and does not end the node."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator

import anyio.to_thread
import pytest

from casty_trio import ClusteredActorSystem, Entity, MemoryStore, Workflow, resource, step
from casty_trio.errors import ActorFailedError, StepFailedError

pytestmark = [pytest.mark.anyio, pytest.mark.extended]


class Command(Entity[None]):
    async def exit(self) -> None:
        sys.exit(0)

    async def exit_in_group(self) -> None:
        async with anyio.create_task_group():
            await anyio.to_thread.run_sync(sys.exit, 0)


class Tool(Entity[None]):
    @resource
    async def options(self) -> AsyncGenerator[None]:
        yield sys.exit(0)

    async def use(self) -> None:
        pass


class Parser(Entity[None]):
    def __init__(self) -> None:
        sys.exit(0)

    async def use(self) -> None:
        pass


class Script(Workflow[bool, str]):
    @step(attempts=1, on_failure="raise")
    def in_thread(self) -> None:
        sys.exit(0)

    @step(attempts=1, on_failure="raise")
    async def in_task(self) -> None:
        sys.exit(0)

    async def run(self, is_async: bool) -> str:
        try:
            await (self.in_task() if is_async else self.in_thread())
        except StepFailedError as error:
            return str(error)
        return ""


async def test_exit_fails_only_its_method() -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Command)
        system.serve(Tool)
        command = system.entity(Command, "ann")
        for method in (command.exit, command.exit_in_group, system.entity(Tool, "ann").use):
            with pytest.raises(ActorFailedError, match=r"SystemExit\(0\)"):
                await method()


async def test_exit_in_a_constructor_fails_only_its_call() -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Parser)
        with pytest.raises(ActorFailedError, match=r"SystemExit\(0\)"):
            await system.entity(Parser, "ann").use()


@pytest.mark.parametrize("is_async", [False, True])
async def test_exit_fails_only_its_step(is_async: bool) -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Script)
        script = system.workflow(Script, "1")
        await script.start(is_async)
        assert "SystemExit(0)" in await script.result()
