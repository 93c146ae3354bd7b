"""A method that deletes its entity, and then assigns a new state (E6)."""

from dataclasses import dataclass, field

import anyio
import pytest

from casty_trio import Entity, message
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


@dataclass
class Rings:
    names: list[str] = field(default_factory=list)


@message("alarm.Rang")
@dataclass
class Rang:
    name: str


class Alarm(Entity[Rings]):
    async def set(self, has_new_timer: bool) -> None:
        self.ctx.schedule("first", 1, self.start_again, has_new_timer)
        self.ctx.schedule("due", 1, self.ring, "due")
        self.ctx.schedule("late", 5, self.ring, "late")

    async def start_again(self, has_new_timer: bool) -> None:
        self.ctx.delete()
        self.state = Rings(["again"])
        if has_new_timer:
            self.ctx.schedule("new", 3, self.ring, "new")

    async def ring(self, name: str) -> None:
        self.state.names.append(name)

    async def follow_steps(self, steps: str) -> list[str]:
        for step in steps.split():
            if step == "delete":
                self.ctx.delete()
            elif step == "assign":
                self.state = Rings(["new"])
            elif step == "emit":
                self.ctx.emit(Rang(steps))
            else:
                self.state.names.append(step)
        return self.state.names

    async def read(self) -> list[str]:
        return self.state.names


@pytest.mark.parametrize(("has_new_timer", "expected"), [(False, ["again"]), (True, ["again", "new"])])
async def test_erasure_cancels_the_old_timers_also_if_they_are_in_the_mailbox(
    has_new_timer: bool, expected: list[str]
) -> None:
    async with TestSystem() as system:
        system.serve(Alarm)
        alarm = system.entity(Alarm, "ann")
        await alarm.set(has_new_timer)
        await anyio.sleep(20)
        assert await alarm.read() == expected


@pytest.mark.parametrize(
    ("steps", "stored"),
    [("delete assign", [["new"]]), ("delete assign add", [["new", "add"]]), ("assign delete", []), ("add delete", [])],
)
async def test_only_a_state_that_is_assigned_after_the_deletion_is_stored(steps: str, stored: list[list[str]]) -> None:
    async with TestSystem() as system:
        system.serve(Alarm)
        await system.entity(Alarm, "ann").ring("old")
        await system.entity(Alarm, "ann").follow_steps(steps)
        assert [state.names async for _, state in system.find(Alarm)] == stored


@pytest.mark.parametrize(
    ("steps", "error"), [("delete add", "assign a new state"), ("emit delete assign", "emits an event")]
)
async def test_change_that_the_deletion_would_lose_is_refused(steps: str, error: str) -> None:
    async with TestSystem() as system:
        system.serve(Alarm)
        await system.entity(Alarm, "ann").ring("old")
        with pytest.raises(ActorFailedError, match=error):
            await system.entity(Alarm, "ann").follow_steps(steps)
        assert await system.entity(Alarm, "ann").read() == ["old"]


async def test_history_starts_again_with_the_new_state() -> None:
    async with TestSystem() as system:
        system.serve(Alarm)
        ann = system.entity(Alarm, "ann")
        await ann.follow_steps("emit")
        await ann.follow_steps("delete assign emit")
        assert [event async for _, event in system.history(ann, Rang)] == [Rang("delete assign emit")]
