"""The advice of `docs/how-to/write-an-actor.md` on resources, and its step from an `Actor` to an `Entity`."""

import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorSystem, Entity, Every, resource
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, TestSystem
from tests.actors.objects.classes import Counter, Owner
from tests.docs.blocks import blocks
from tests.node.objects.test_callers import StoredTally

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

PAGE = Path(__file__).parents[2] / "docs/how-to/write-an-actor.md"

IMPORTS = "from dataclasses import dataclass\nfrom casty_trio import Entity\nfrom casty_trio.testing import TestSystem"
STATE = "@dataclass\nclass Balance:\n    amount: int = 100\n"
EDITS = [
    ("import trio", IMPORTS),
    ("class Account(Actor)", f"{STATE}class Account(Entity[Balance])"),
    ("    def __init__(self, balance: int) -> None:\n        self._balance = balance\n", ""),
    ("self._balance", "self.state.amount"),
    ("ActorSystem()", "TestSystem(store=store)"),
    ("account = await system.start(Account, 100)", 'system.serve(Account); account = system.entity(Account, "ann")'),
    ("system.tell(account.withdraw, 30)", "await account.withdraw(30)"),
    ("trio.run(main)", ""),
]
"""The rows of the guide's last table, applied to its first program."""


async def test_account_keeps_its_state_after_the_step_to_an_entity(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    block = next(blocks(PAGE))
    for old, new in EDITS:
        assert old in block.code
        block = replace(block, code=block.code.replace(old, new))
    guide: Any = block.create_module("guide")
    guide.store = MemoryStore()
    monkeypatch.setitem(sys.modules, "guide", guide)
    block.run_in(guide)
    await guide.main()
    await guide.main()
    assert capsys.readouterr().out == f"{block.output}only 40 left\n"


class Player(Entity[int], num_shards=1):
    """The guide's player after that step: a method sets the timer, and a resource owns the task."""

    @resource
    async def buttons(self) -> AsyncIterator[None]:
        async with anyio.create_task_group() as group:
            group.start_soon(self.ctx.entity(Player, self.ctx.id).add, 100)
            yield

    async def switch_on(self) -> None:
        self.ctx.schedule("refresh", Every(seconds=2), self.add, 1)

    async def add(self, amount: int) -> int:
        self.state += amount
        return self.state


async def test_method_and_resource_of_an_entity_replace_on_start(entity_system: TestSystem) -> None:
    entity_system.serve(Player)
    player = entity_system.entity(Player, "ann")
    await player.switch_on()
    await anyio.sleep(5)
    assert await player.add(0) in (102, 103)


@pytest.mark.parametrize("kind", ["actor", "entity"])
async def test_resource_flushes_if_its_actor_is_stopped_first(kind: str, entity_system: TestSystem) -> None:
    entity_system.serve(StoredTally)
    sink = await entity_system.start(Counter) if kind == "actor" else entity_system.entity(StoredTally, "a")

    class Writer(Actor):
        @resource
        async def buffer(self) -> AsyncIterator[None]:
            try:
                yield
            finally:
                await sink.add(7)

    await entity_system.stop(await entity_system.start(Writer))
    assert await sink.add(0) == 7


async def test_only_finally_cleans_up_after_the_failure_of_another_resource(actor_failures: ActorFailures) -> None:
    actor_failures.allow(OSError)
    log: list[str] = []

    class Writer(Owner):
        @resource
        async def file(self) -> AsyncIterator[None]:
            try:
                yield
                log.append("after the yield")
            finally:
                log.append("finally")

    async with ActorSystem() as system:
        writer = await system.start(Writer, log)
        await writer.blow()
        await system.wait_stopped(writer)
    assert log == ["open", "finally"]
