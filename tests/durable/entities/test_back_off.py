"""A tell or a timer whose method fails is tried again for about an hour, and holds back little else (D8)."""

from itertools import pairwise

import anyio
import pytest

from casty_trio import Every
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.durable.entities.notebooks import Desk, Notebook, open_desk
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

MINUTE = 60.0
HOUR = 60 * MINUTE


class Outage:
    """A script that fails until `is_over` is set, and then writes "done"."""

    def __init__(self) -> None:
        self.is_over = False
        self.times: list[float] = []

    async def __call__(self, notebook: Notebook) -> None:
        self.times.append(notebook.ctx.now().timestamp())
        if not self.is_over:
            raise ConnectionError("no\0reply")
        notebook.state.lines.append("done")


async def start(desk: Desk[TestSystem], how: str) -> Outage:
    outage = Outage()

    async def schedule(self: Notebook) -> None:
        self.ctx.schedule("failing", 0, self.run, desk.add(outage))

    await (desk.tell(outage) if how == "tell" else desk.run(schedule))
    await desk.node.settle()
    return outage


async def write_from(desk: Desk[TestSystem], sender: str, *lines: str) -> None:
    async def send(self: Notebook) -> None:
        for line in lines:
            self.ctx.tell(self._other("ann").write, line)

    await desk.node.entity(Notebook, sender).run(desk.add(send))


BOTH = pytest.mark.parametrize("how", ["tell", "timer"])


@BOTH
async def test_failing_message_is_tried_for_about_an_hour_with_growing_delays(how: str) -> None:
    """D8."""
    async with open_desk() as desk:
        outage = await start(desk, how)
        await desk.node.advance(2 * HOUR)
        [message] = (await desk.node.inspector.set_aside()).messages
    delays = [round(later - earlier) for earlier, later in pairwise(outage.times)]
    assert delays[1:] == [2, 4, 8, 16, 32, 64, 128, 256, *[300] * 10]
    assert (message.failures, message.error) == (20, r"ConnectionError: no\0reply")


@long_on_asyncio
@BOTH
async def test_message_takes_effect_once_within_minutes_after_an_outage(how: str) -> None:
    async with open_desk() as desk:
        outage = await start(desk, how)
        await desk.node.advance(45 * MINUTE)
        outage.is_over = True
        await desk.node.advance(5 * MINUTE)
        assert (await desk.ann.read()).count("done") == 1
        assert await desk.store.list_messages(None, 0, 10) == []


@BOTH
async def test_calls_get_replies_while_a_message_waits(how: str) -> None:
    async with open_desk() as desk:
        await start(desk, how)
        for count in (1, 2, 3):
            with anyio.fail_after(0.1):
                assert await desk.ann.write("call") == count
            await desk.node.advance(10 * MINUTE)


async def test_later_tells_of_the_same_sender_wait_for_a_failing_one() -> None:
    """D8."""
    async with open_desk() as desk:
        outage = await start(desk, "tell")
        await desk.node.advance(10 * MINUTE)
        await write_from(desk, "bob", "last")
        await desk.node.advance(10 * MINUTE)
        assert await desk.ann.read() == []
        outage.is_over = True
        await desk.node.advance(5 * MINUTE)
        assert await desk.ann.read() == ["done", "later", "last"]


@BOTH
async def test_other_senders_and_timers_wait_only_for_seconds(how: str) -> None:
    """D8: more tells wait for the failing one than an entity reads in one query."""

    async def schedule(self: Notebook) -> None:
        self.ctx.schedule("other", 1, self.write, "timer")

    async with open_desk() as desk:
        await start(desk, how)
        await anyio.sleep(0.1)
        if how == "tell":
            await write_from(desk, "bob", *["held"] * 250)
        await write_from(desk, "cy", "other sender")
        await desk.run(schedule)
        await desk.node.advance(1.5)
        assert await desk.ann.read() == []
        await desk.node.advance(2)
        assert await desk.ann.read() == ["other sender", "timer"]


@BOTH
async def test_back_off_continues_in_another_process(how: str) -> None:
    store = MemoryStore()
    async with open_desk(store) as desk:
        outage = await start(desk, how)
        await desk.node.advance(10 * MINUTE)
    attempts, outage.is_over = len(outage.times), True
    async with open_desk(store) as later:
        later.scripts += desk.scripts
        assert await later.ann.read() == []
        await later.node.advance(MINUTE)
        assert len(outage.times) == attempts
        await later.node.advance(4 * MINUTE)
        assert (await later.ann.read())[0] == "done"


@long_on_asyncio
async def test_stopped_entity_starts_for_the_next_attempt_and_not_for_the_tells_behind_it() -> None:
    async with open_desk() as desk:
        outage = await start(desk, "tell")
        await desk.node.advance(130)
        await desk.node.restart_entities()
        outage.is_over = True
        await anyio.sleep(100)
        assert desk.node.report().type("Notebook").running == 0
        await anyio.sleep(30)
        assert await desk.stored_lines() == ["done", "later"]


async def test_failing_timer_can_be_cancelled() -> None:
    async def cancel(self: Notebook) -> None:
        self.ctx.unschedule("failing")

    async with open_desk() as desk:
        await start(desk, "timer")
        await desk.node.advance(MINUTE)
        await desk.run(cancel)
        assert await desk.store.list_messages(None, 0, 10) == []


@BOTH
async def test_inspector_shows_the_error_and_the_next_attempt(how: str) -> None:
    async with open_desk() as desk:
        await start(desk, how)
        await desk.node.advance(10 * MINUTE)
        [message] = (await desk.node.inspector.retrying()).messages
        assert (await desk.node.inspector.entity("Notebook", "ann")).messages[0].number == message.number
    assert (message.failures, message.set_aside) == (10, None)
    assert message.error.startswith("ConnectionError")
    assert message.due_in == pytest.approx(511 + 300 - 600, abs=1)


@long_on_asyncio
@pytest.mark.parametrize(
    ("how", "action", "lines"),
    [
        ("tell", "retry", ["done", "later"]),
        ("tell", "discard", ["later"]),
        ("timer", "retry", ["done"]),
        ("timer", "discard", []),
    ],
)
async def test_operator_need_not_wait_for_the_next_attempt(how: str, action: str, lines: list[str]) -> None:
    async with open_desk() as desk:
        outage = await start(desk, how)
        await desk.node.advance(10 * MINUTE)
        outage.is_over = True
        [message] = (await desk.node.inspector.retrying()).messages
        await getattr(desk.node.inspector, action)(message.number)
        await anyio.sleep(1.5)
        assert await desk.ann.read() == lines
        assert await desk.store.list_messages(None, 0, 10) == []


async def test_log_announces_the_back_off_once(caplog: pytest.LogCaptureFixture) -> None:
    async with open_desk() as desk:
        await start(desk, "tell")
        assert "/Notebook/ann has failed on a stored message, and tries it again for about an hour" in caplog.text
        await desk.node.advance(30 * MINUTE)
    assert caplog.text.count("tries it again") == 1


async def test_log_says_that_a_recurring_timer_is_retried_until_it_is_next_due(caplog: pytest.LogCaptureFixture) -> None:
    async def schedule(self: Notebook) -> None:
        self.ctx.schedule("failing", Every(minutes=1), self.run, desk.add(Outage()))

    async with open_desk() as desk:
        await desk.run(schedule)
        await desk.node.advance(MINUTE + 1)
    assert "the timer 'failing', and tries it again until it is next due" in caplog.text
