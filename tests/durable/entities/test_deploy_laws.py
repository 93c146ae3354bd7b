"""Each deploy reads the right values or is refused, and no deploy that the guides allow is refused."""

from dataclasses import dataclass, replace

import pytest
import trio
from hypothesis import given, settings, strategies as st
from trio.testing import MockClock

from casty_trio.errors import StateVersionError, UsageError
from casty_trio.stores import MemoryStore
from tests.durable.entities.releases import deploy, entity_classes, load, running

LIBRARIES = {
    "dataclass": "@dataclass\nclass {}:",
    "attrs": "@attrs.define\nclass {}:",
    "msgspec": "class {}(msgspec.Struct):",
    "pydantic": "class {}(pydantic.BaseModel):",
}

ALLOWED = ["add", "remove", "swap", "upcast", "append member", "rename class with name", "rename state with name"]
FORBIDDEN = ["rename", "insert member", "rename class", "rename state"]
STEPS = [*ALLOWED, *FORBIDDEN, "roll back", "roll back", "second service"]

SECOND_SERVICE = """
@dataclass
class State:
    mails: int = 0

class Mailer{}(Entity[State]):
    async def send_{}(self) -> int:
        self.state.mails += 1
        return self.state.mails
"""


@dataclass(frozen=True)
class Release:
    """The code of one release. Each of its ``fields`` has a number that a rename keeps, and a name."""

    fields: tuple[tuple[int, str], ...] = ((0, "first"),)
    removed: tuple[tuple[int, str], ...] = ()
    renames: tuple[tuple[str, str], ...] = ()
    members: tuple[str, ...] = ("NEW", "PAID")
    cls: str = "DeployedOrder"  # a rename is not noticed while another test module defines a class with the old name
    state: str = "State"
    has_name: bool = False
    has_message: bool = False

    def source(self, library: str) -> str:
        upcasters = ", ".join(f"renamer({old!r}, {new!r})" for old, new in self.renames)
        message = f"@message('deployed:State', upcasters=[{upcasters}], removed_fields={[name for _, name in self.removed]})"
        return f"""
Status = enum.Enum("Status", {self.members})

def renamer(old, new):
    return lambda fields: {{new if name == old else name: value for name, value in fields.items()}}

{message if self.has_message else ""}
{LIBRARIES[library].format(self.state)}
    status: Status = Status.NEW
    {"; ".join(f"{name}: int = 0" for _, name in self.fields)}

class {self.cls}(Entity[{self.state}]{", name='DeployedOrder'" if self.has_name else ""}):
    async def store(self, value: int) -> None:
        self.state.status = Status.PAID
        for _, name in {self.fields}:
            setattr(self.state, name, value)
"""

    def edited(self, step: str, number: int, choice: int) -> Release:
        """Apply one step. ``number`` makes its new names unique, and ``choice`` selects a field."""
        new = number, f"field_{number}"
        chosen = self.fields[choice % len(self.fields)]
        others = tuple(each for each in self.fields if each != chosen)
        renamed = (*others, (chosen[0], new[1]))
        return {
            "add": replace(self, fields=(*self.fields, new)),
            "remove": replace(self, fields=others or self.fields),
            "swap": replace(self, fields=(*others, new), removed=(*self.removed, chosen), has_message=True),
            "upcast": replace(self, fields=renamed, renames=(*self.renames, (chosen[1], new[1])), has_message=True),
            "append member": replace(self, members=(*self.members, f"M{number}")),
            "rename class with name": replace(self, cls=f"DeployedOrder{number}", has_name=True),
            "rename state with name": replace(self, state=f"State{number}", has_message=True),
            "rename": replace(self, fields=renamed),
            "insert member": replace(self, members=(f"M{number}", *self.members)),
            "rename class": replace(self, cls=f"DeployedOrder{number}", has_name=False),
            "rename state": replace(self, state=f"State{number}", has_message=False, removed=(), renames=()),
        }[step]


async def run_release(store: MemoryStore, library: str, release: Release, stored: dict[int, int], value: int) -> None:
    """Compare the state with ``stored``, the value of each field by its number. Then store ``value`` in each field."""
    [cls] = entity_classes(load(release.source(library)))
    async with running(store, cls) as system:
        found = [state async for _, state in system.find(cls)]
        assert len(found) == bool(stored)
        for state in found:
            assert state.status.name == "PAID"
            assert [getattr(state, name) for _, name in release.fields] == [
                stored.get(each, 0) for each, _ in release.fields
            ]
        await system.entity(cls, "ann").store(value)

    stored |= {each: value for each, _ in release.fields} | {each: 0 for each, _ in release.removed}


async def run_steps(library: str, steps: list[tuple[str, int]]) -> None:
    store = MemoryStore()
    stored: dict[int, int] = {}
    accepted = [Release()]
    await run_release(store, library, accepted[0], stored, 1)

    for number, (step, choice) in enumerate(steps, 2):
        if step == "second service":
            assert await deploy(store, SECOND_SERVICE.format(number, number), f"send_{number}") == 1
            continue

        current = accepted[-1]
        release = accepted[choice % len(accepted)] if step == "roll back" else current.edited(step, number, choice)
        if step in FORBIDDEN:
            with pytest.raises(UsageError, match="This node ends"):
                await run_release(store, library, release, stored, number)
        elif len(release.renames) < len(current.renames):
            with pytest.raises(StateVersionError):
                await run_release(store, library, release, stored, number)
        else:
            await run_release(store, library, release, stored, number)
            accepted.append(release)


@pytest.mark.parametrize("library", LIBRARIES)
@settings(max_examples=8, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 7)), min_size=4, max_size=8))
def test_each_deploy_reads_the_right_values_or_is_refused(library: str, steps: list[tuple[str, int]]) -> None:
    """W16."""
    trio.run(run_steps, library, steps, clock=MockClock(autojump_threshold=0))
