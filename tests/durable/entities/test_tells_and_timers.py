"""Tells, timers, events and the deletion of an entity."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone

import anyio
import pytest

from casty_trio import Behaviors, PersistedEvent
from casty_trio.events import DeadLetter
from casty_trio.stores import MemoryStore
from tests.actors.supervised_actors import collect_events
from tests.durable.entities.notebooks import Notebook, PageFullError, Written, open_desk
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


async def test_tells_arrive_in_order_also_at_the_sender_itself() -> None:
    async def script(self: Notebook) -> None:
        for line in "abc":
            self.ctx.tell(self._other("bob").write, line)
            self.ctx.tell(self.write, line=line)

    async with open_desk() as desk:
        await desk.run(script)
        await desk.node.settle()
        assert await desk.ann.read() == await desk.bob.read() == ["a", "b", "c"]


async def test_tell_is_set_aside_immediately_after_an_application_error(caplog: pytest.LogCaptureFixture) -> None:
    runs: list[str] = []

    async def refuse(self: Notebook) -> None:
        runs.append(self.ctx.call_id)
        self.state.lines.append("refused")
        raise PageFullError(24)

    async with open_desk() as desk:
        letters = collect_events(desk.node, DeadLetter)
        await desk.tell(refuse)
        assert await desk.ann.read() == ["later"]
        await desk.node.advance(100)
        [message] = await desk.store.set_aside(0, 10)
    assert (len(runs), len(letters)) == (1, 1)
    assert message.error.endswith("PageFullError: 24")
    assert re.search(r"\(Notebook\.run\) is set aside, because its method has raised .*PageFullError: 24", caplog.text)
    assert f"state retry STORE {message.position}" in caplog.text


async def test_timer_is_set_aside_after_an_application_error() -> None:
    async def refuse(self: Notebook) -> None:
        self.state.lines.append("refused")
        raise PageFullError

    async def script(self: Notebook) -> None:
        self.ctx.schedule("first", 1, self.run, desk.add(refuse))
        self.ctx.schedule("second", 2, self.write, "later")

    async with open_desk() as desk:
        await desk.run(script)
        await desk.node.advance(3)
        assert await desk.ann.read() == ["later"]
        assert [each.name for each in await desk.store.set_aside(0, 10)] == ["first"]


async def test_all_attempts_of_a_tell_have_one_call_id() -> None:
    runs: list[str] = []

    async def fail(self: Notebook) -> None:
        runs.append(self.ctx.call_id)
        self.state.lines.append("failed")
        raise ValueError("a bug")

    async with open_desk() as desk:
        await desk.tell(fail)
        await desk.node.advance(3_600)
        assert await desk.ann.read() == ["later"]
        assert len(await desk.store.set_aside(0, 10)) == 1
    assert runs == [runs[0]] * 20


async def test_each_call_has_its_own_id() -> None:
    ids: list[str] = []

    async def note(self: Notebook) -> None:
        ids.append(self.ctx.call_id)

    async with open_desk() as desk:
        for _ in range(2):
            await desk.run(note)
            await desk.tell(note)
    assert len(set(ids)) == 4


@pytest.mark.parametrize(
    ("when", "seconds"),
    [
        pytest.param(lambda now: 30, 30, id="seconds"),
        pytest.param(lambda now: timedelta(minutes=0.5), 30, id="timedelta"),
        pytest.param(lambda now: now.astimezone(timezone.max) + timedelta(seconds=30), 30, id="datetime"),
        pytest.param(lambda now: datetime(2000, 1, 1, tzinfo=UTC), 0, id="past"),
    ],
)
async def test_timer_fires_once_at_its_time(
    when: Callable[[datetime], float | timedelta | datetime], seconds: float
) -> None:
    times: list[float] = []

    async def fire(self: Notebook) -> None:
        times.append(self.ctx.now().timestamp())

    async def script(self: Notebook) -> None:
        times.append(self.ctx.now().timestamp())
        self.ctx.schedule("timer", when(self.ctx.now()), self.run, desk.add(fire))

    async with open_desk() as desk:
        await desk.run(script)
        await desk.node.advance(70)
    start, end = times
    assert end - start == pytest.approx(seconds, abs=1)


async def test_timer_is_replaced_and_cancelled_by_its_name() -> None:
    async def start(self: Notebook) -> None:
        for name in ("replaced", "cancelled", "kept"):
            self.ctx.schedule(name, 5, self.write, name)

    async def change(self: Notebook) -> None:
        self.ctx.schedule("replaced", 10, self.write, "new")
        self.ctx.unschedule("cancelled")
        self.ctx.unschedule("unknown")

    async def refuse(self: Notebook) -> None:
        self.ctx.unschedule("kept")
        raise PageFullError

    async with open_desk() as desk:
        await desk.run(start)
        await desk.run(change)
        with pytest.raises(PageFullError):
            await desk.run(refuse)
        await desk.node.advance(20)
        assert await desk.ann.read() == ["kept", "new"]


async def test_timer_can_schedule_itself_again() -> None:
    async def tick(self: Notebook) -> None:
        if await self.write("tick") < 3:
            self.ctx.schedule("tick", 1, self.run, 0)

    async with open_desk() as desk:
        await desk.run(tick)
        await desk.node.advance(10)
        assert await desk.ann.read() == ["tick"] * 3


async def test_timer_starts_its_entity_after_a_restart() -> None:
    async def script(self: Notebook) -> None:
        self.ctx.schedule("timer", 30, self.write, "timer")

    store = MemoryStore()
    async with open_desk(store) as desk:
        await desk.run(script)
    async with open_desk(store) as desk:
        await desk.node.advance(60)
        assert await desk.stored_lines() == ["timer"]


async def test_projection_gets_the_events() -> None:
    seen: list[PersistedEvent[Written]] = []

    async def script(self: Notebook) -> None:
        self.ctx.emit(Written("a"))
        self.ctx.emit(Written("b"))

    async with open_desk() as desk:
        desk.node.spawn(Behaviors.projection(seen.append, Written), "lines")
        await desk.run(script)
        await anyio.sleep(3)
    assert [each.event.line for each in seen] == ["a", "b"]


async def fill(self: Notebook) -> None:
    self.state.lines.append("state")
    self.ctx.emit(Written("event"))
    self.ctx.schedule("timer", 5, self.write, "timer")


async def test_delete_removes_state_events_and_timers_and_sends_its_tells() -> None:
    async def delete(self: Notebook) -> list[str]:
        self.ctx.delete()
        self.ctx.tell(self._other("bob").write, "deleted")
        return self.state.lines

    async with open_desk() as desk:
        await desk.run(fill)
        assert await desk.run(delete) == ["state"]
        await desk.node.advance(10)
        assert (await desk.ann.read(), await desk.stored_lines(), await desk.stored_events()) == ([], [], [])
        assert await desk.bob.read() == ["deleted"]
        assert await desk.ann.write("new") == 1


async def test_delete_removes_the_timers_that_its_method_has_set_before() -> None:
    async def delete(self: Notebook) -> None:
        self.ctx.schedule("before", 5, self.write, "before")
        self.ctx.delete()
        self.ctx.schedule("after", 5, self.write, "after")

    async with open_desk() as desk:
        await desk.run(delete)
        await desk.node.advance(10)
        assert await desk.ann.read() == ["after"]


async def test_delete_has_no_effect_if_the_method_raises() -> None:
    """E1."""

    async def delete(self: Notebook) -> None:
        self.ctx.delete()
        raise PageFullError

    async with open_desk() as desk:
        await desk.run(fill)
        with pytest.raises(PageFullError):
            await desk.run(delete)
        await desk.node.advance(10)
        assert (await desk.ann.read(), await desk.stored_events()) == (["state", "timer"], ["event"])


async def test_tell_that_is_stored_during_a_deletion_still_arrives() -> None:
    async def send(self: Notebook) -> None:
        self.ctx.tell(self._other("ann").write, "accepted")

    async def delete(self: Notebook) -> None:
        await self._other("bob").run(desk.add(send))
        self.ctx.delete()

    async with open_desk() as desk:
        await desk.run(fill)
        await desk.run(delete)
        await desk.node.advance(10)
        assert await desk.ann.read() == ["accepted"]


async def test_timer_can_delete_its_entity() -> None:
    async def delete(self: Notebook) -> None:
        self.ctx.delete()

    async def script(self: Notebook) -> None:
        await fill(self)
        self.ctx.schedule("expiry", 1, self.run, desk.add(delete))

    async with open_desk() as desk:
        await desk.run(script)
        await desk.node.advance(10)
        assert await desk.ann.read() == []
        assert await desk.store.list_messages(None, 0, 10) == []
