"""Operators see a state that is a dict, list, tuple or set in its usual form."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import SecretStr

from casty_trio import ClusteredActorSystem, Entity
from casty_trio._cli.commands import main
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio


@dataclass
class Column:
    types: list[list[str]]


class Board(Entity[dict[Any, Any]]):
    async def put(self, entries: dict[Any, Any]) -> None:
        self.state.update(entries)

    async def declare(self, column: Column, secret: SecretStr) -> None:
        """Its annotations allow these classes in the state."""


@long_on_asyncio
@pytest.mark.anyio
@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(
    ("state", "shown"),
    [
        pytest.param({"ann": 3}, {"ann": 3}, id="flat"),
        pytest.param({"a": [{"b": (None, {2})}, {}]}, {"a": [{"b": [None, [2]]}, {}]}, id="nested"),
        pytest.param({1: "a", (2, 3): "b"}, {"1": "a", "[2, 3]": "b"}, id="other keys"),
        pytest.param({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]], id="keys that look alike"),
        pytest.param({"a": ["int", 3]}, {"a": ["int", 3]}, id="list with the name of a class"),
        pytest.param({"a": Column([["str", "x"]])}, {"a": [f"{__name__}:Column", {"types": [["str", "x"]]}]}, id="object"),
        pytest.param({"a": SecretStr("hush")}, {"a": "**********"}, id="secret"),
    ],
)
async def test_inspector_shows_a_dict_in_its_usual_form(state: dict[Any, Any], shown: object) -> None:
    async with TestSystem(store=MemoryStore()) as system:
        system.serve(Board)
        await system.entity(Board, "all").put(state)
        value = (await system.inspector.entity("Board", "all")).state
    assert value is not None
    assert value.json == shown


def test_state_show_prints_a_dict_in_its_usual_form(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = str(tmp_path / "quiz.db")

    async def fill() -> None:
        async with ClusteredActorSystem("quiz", store=path) as system:
            system.serve(Board)
            await system.entity(Board, "all").put({"ann": 3})

    anyio.run(fill)
    assert main(["state", "show", path, "Board/all"]) == 0
    assert '"ann": 3' in capsys.readouterr().out
