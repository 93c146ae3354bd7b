"""This version reads the values that 0.1.0 has stored for generic aliases and functions.

0.1.0 has written `generic_types.sql` with these classes, but with ``type Result[T, E]``. It has called ``Box.put``, and
started ``Ranking``, which waits for its message. That program had string annotations, with which ``list[T]`` is
stored as `Any`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from casty_trio import ClusteredActorSystem, Entity, Workflow


@dataclass
class Ok[T]:
    value: T


@dataclass
class Failed[E]:
    error: E


# The upgrade step has reordered this declaration, and has left its use in `Outcome` as it was.
type Result[E, T] = Failed[E] | Ok[T]


@dataclass
class Outcome:
    last: Result[Any, str] | None = None


class Box(Entity[Outcome]):
    async def put(self) -> None:
        self.state.last = Failed("sold out")

    async def get(self) -> Outcome:
        return self.state


@dataclass
class Publish:
    pass


async def first_two[T](items: list[T]) -> list[T]:
    return items[:2]


class Ranking(Workflow[int, list[str]]):
    async def run(self, season: int) -> list[str]:
        best = await self.ctx.step("rank", partial(first_two, ["ann", "bob", "cy"]), replay_key=season)
        await self.ctx.receive(Publish)
        return best


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[ClusteredActorSystem]:
    with closing(sqlite3.connect(store := str(tmp_path / "shop.db"))) as database:
        database.executescript(Path(__file__).with_name("generic_types.sql").read_text(encoding="utf-8"))
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Box)
        system.serve(Ranking)
        yield system


async def test_state_of_an_alias_opens_after_its_declaration_is_reordered(system: ClusteredActorSystem) -> None:
    assert await system.entity(Box, "a").get() == Outcome(Failed("sold out"))


async def test_workflow_continues_after_a_step_of_a_generic_function(system: ClusteredActorSystem) -> None:
    ranking = system.workflow(Ranking, "a")
    await ranking.send(Publish())
    assert await ranking.result() == ["ann", "bob"]
