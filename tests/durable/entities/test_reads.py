"""A call that leaves the state as it is never changes what later calls store, whatever objects it has shared (E7)."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio
from hypothesis import example, given, settings, strategies as st

from casty_trio import ClusteredActorSystem, Entity
from tests.sql.sessions import new_database

Lists = dict[str, list[int]]
Call = tuple[str, str, str]

NAMES = ["draft", "live"]


class Receipt:
    """An object of the program that outlives the call in which it gets a list."""

    def __init__(self, lines: list[int]) -> None:
        kept.append(lines)


kept: list[list[int]] = []


class Site(Entity[Lists]):
    """Only `append` is meant to change the state. The other methods put equal objects into it, or give parts of it away."""

    async def append(self, name: str, _: str) -> None:
        self.state.setdefault(name, []).append(1)

    async def share_by_update(self, name: str, other: str) -> None:
        if name in self.state and self.state[name] == self.state.get(other):
            self.state.update({name: self.state[other]})

    async def share_by_assignment(self, name: str, other: str) -> None:
        if name in self.state and self.state[name] == self.state.get(other):
            self.state[name] = self.state[other]

    async def give_to_constructor(self, name: str, _: str) -> None:
        Receipt(self.state.get(name, []))

    async def take_equal_list(self, name: str, _: str) -> None:
        if name in self.state:
            kept.append(list(self.state[name]))
            self.state.update({name: kept[-1]})

    async def read(self) -> Lists:
        return self.state


METHODS = ["append", "append", "share_by_update", "share_by_assignment", "give_to_constructor", "take_equal_list"]
programs = st.lists(st.tuples(st.sampled_from(METHODS), st.sampled_from(NAMES), st.sampled_from(NAMES)), max_size=12)
BOTH_HAVE_A_LINE = [("append", "draft", ""), ("append", "live", "")]


async def run_program(database: str, program: list[Call]) -> Lists:
    """Make the calls, and return the state after a restart. Other code changes each list that it has got."""
    async with ClusteredActorSystem("shop", store=database) as system:
        system.serve(Site)
        for method, name, other in program:
            await getattr(system.entity(Site, "home"), method)(name, other)
            while kept:
                kept.pop().append(-1)

    async with ClusteredActorSystem("shop", store=database) as system:
        system.serve(Site)
        return await system.entity(Site, "home").read()


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
@settings(max_examples=max(5, settings().max_examples // 4))  # each one starts two nodes
@given(programs)
@example([*BOTH_HAVE_A_LINE, ("share_by_update", "live", "draft"), ("append", "draft", "")])
@example([*BOTH_HAVE_A_LINE, ("give_to_constructor", "live", ""), ("append", "draft", "")])
def test_only_the_changing_calls_decide_what_is_stored(kind: str, program: list[Call]) -> None:
    """E7."""
    expected: Lists = {}
    for method, name, _ in program:
        if method == "append":
            expected.setdefault(name, []).append(1)

    with TemporaryDirectory() as folder:
        assert trio.run(run_program, new_database(kind, Path(folder)), program) == expected
