"""The inspector of one node, on both event loops."""

import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import anyio
import msgspec
import pytest

from casty_trio import ActorContext, Behavior, Behaviors
from casty_trio._stores.records import StateSummary, StoredState
from casty_trio.errors import ActorFailedError, AskError, RequestRefusedError, SettingsError, SystemClosedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.durable.entities.notebooks import Desk, Notebook, PageFullError, Written, open_desk
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


class FreezingStore(MemoryStore):
    """Its reads of states hang for a minute, and ignore cancellations, as the thread of a database does."""

    is_frozen = False
    page_time = 0.0

    async def read(self, kind: str, entity_id: str) -> StoredState | None:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(60 * self.is_frozen)
        return await super().read(kind, entity_id)

    async def states(self, kind: str | None, after: tuple[str, str], limit: int) -> list[StateSummary]:
        await anyio.sleep(self.page_time)
        return await super().states(kind, after, 1)


@dataclass
class Note:
    text: str


@pytest.fixture
async def desk() -> AsyncIterator[Desk[TestSystem]]:
    async with open_desk(FreezingStore()) as opened:
        yield opened


async def hang(self: Notebook) -> None:
    self.state.lines.append("not committed")
    await anyio.sleep(5)


async def fail(self: Notebook) -> None:
    raise ValueError("a bug")


async def refuse(self: Notebook) -> None:
    raise PageFullError


async def ignore(ctx: ActorContext[Note], message: Note) -> None:
    await anyio.sleep(1)


async def test_stopped_entity_is_shown_from_the_store_and_stays_stopped(desk: Desk[TestSystem]) -> None:
    """M3."""

    async def plan(self: Notebook) -> None:
        self.state.lines.append("a")
        for number in range(25):
            self.ctx.emit(Written(str(number)))
        self.ctx.schedule("later", 3600, self.write, "b")

    await desk.run(plan)
    await desk.node.restart_entities()
    row, before = await desk.store.read("Notebook", "ann"), desk.node.report()
    ann = await desk.node.inspector.entity("Notebook", "ann")
    assert (ann.node, ann.activity, ann.revision) == (desk.node.node_id, None, 25)
    assert ann.state is not None
    assert ann.state.json == {"lines": ["a"]}
    assert [each.value.json["line"] for each in ann.events] == [str(number) for number in range(24, 4, -1)]
    assert [(each.timer, each.text) for each in ann.timers] == [("later", 'write(line="b")')]
    assert desk.node.report().types == before.types
    assert await desk.store.read("Notebook", "ann") == row


async def test_hanging_entity_shows_its_message_line_and_mailbox(desk: Desk[TestSystem]) -> None:
    await desk.ann.write("a")
    async with anyio.create_task_group() as calls:
        calls.start_soon(desk.run, hang)
        await anyio.sleep(1)
        for _ in range(15):
            calls.start_soon(desk.ann.write, "b")
        await anyio.sleep(1)
        ann, top = await desk.node.inspector.entity("Notebook", "ann"), await desk.node.inspector.top()
    [stuck] = top.stuck
    assert top.queued == top.stuck
    assert (stuck.name, stuck.status, stuck.message, stuck.queued) == ("Notebook/ann", "busy", "run", 15)
    assert stuck.busy_for == pytest.approx(2)
    assert stuck.place.startswith(f"test_inspector.py:{hang.__code__.co_firstlineno + 2}")
    assert (ann.message, ann.mailbox) == ("run(script=0)", ('write(line="b")',) * 10)
    assert ann.stack[-1].endswith(" in hang")
    assert ann.state is not None
    assert ann.state.json == {"lines": ["a"]}


async def test_running_entity_is_shown_within_a_second_while_the_store_hangs(desk: Desk[TestSystem]) -> None:
    await desk.ann.write("a")
    assert isinstance(desk.store, FreezingStore)
    desk.store.is_frozen = True
    with anyio.fail_after(1):
        ann = await desk.node.inspector.entity("Notebook", "ann")
    assert "has not replied" in str(ann.store_error)
    assert ann.state is not None
    assert ann.state.json == {"lines": ["a"]}


async def test_large_store_is_counted_in_the_background(desk: Desk[TestSystem]) -> None:
    for number in range(5):
        await desk.node.entity(Notebook, str(number)).write("a")
    assert isinstance(desk.store, FreezingStore)
    desk.store.page_time = 0.3
    with anyio.fail_after(1):
        assert (await desk.node.inspector.store()).is_partial
    for pause in (5, 40):  # the next count has started after the second one
        await anyio.sleep(pause)
        store = await desk.node.inspector.store()
        assert ([each.states for each in store.types], store.is_partial) == ([5], False)


@pytest.mark.parametrize("size", [100_000, 500_000])
async def test_large_state_is_cut(desk: Desk[TestSystem], size: int) -> None:
    await desk.ann.write("x" * size)
    ann = await desk.node.inspector.entity("Notebook", "ann")
    assert ann.state is not None
    assert ann.state.is_cut
    assert len(msgspec.json.encode(ann)) < 40_000


async def test_busiest_entities_come_first_until_they_are_idle(desk: Desk[TestSystem]) -> None:
    odd = desk.node.entity(Notebook, "<b>/ü %2F")
    for notebook in (desk.ann, odd, odd, odd, desk.bob, desk.bob):
        await notebook.read()
    assert [each.id for each in (await desk.node.inspector.top(2, type="Notebook")).busiest] == ["<b>/ü %2F", "bob"]
    assert (await desk.node.inspector.top(type="Other")).busiest == ()
    await anyio.sleep(11)
    assert (await desk.node.inspector.top()).busiest == ()


async def test_failures_are_shown_also_after_the_entity_has_stopped(desk: Desk[TestSystem]) -> None:
    for _ in range(3):
        with suppress(ActorFailedError):
            await desk.run(fail)
    await desk.node.restart_entities()
    [failing] = (await desk.node.inspector.top()).failing
    assert (failing.name, failing.status, failing.failures) == ("Notebook/ann", "stopped", 3)
    assert failing.last_failure is not None
    assert failing.last_failure.error == "ValueError: a bug"
    assert failing.last_failure.place == f"test_inspector.py:{fail.__code__.co_firstlineno + 1} in fail"
    assert (await desk.node.inspector.entity("Notebook", "ann")).activity == failing
    await desk.node.advance(301)
    assert (await desk.node.inspector.top()).failing == ()


async def test_history_has_rates_latencies_and_failures(desk: Desk[TestSystem]) -> None:
    await anyio.sleep(6)
    await desk.run(hang)
    with suppress(ActorFailedError):
        await desk.run(fail)
    await anyio.sleep(11)
    history = await desk.node.inspector.history()
    points = history.types["Notebook"]
    assert sum(each.calls for each in points) * history.step == pytest.approx(2)
    assert sum(each.failures for each in points) * history.step == pytest.approx(1)
    assert 2 < max(each.p99 or 0 for each in points) <= 10
    assert (points[-1].calls, points[-1].p50, points[-1].running) == (0, None, 1)
    assert [each.at for each in history.store] == [each.at for each in points]
    assert history.nodes == {desk.node.node_id: history.total}


async def test_tree_counts_entities_and_omits_many_children(desk: Desk[TestSystem]) -> None:
    def team(ctx: ActorContext[Note]) -> Behavior[Note]:
        for number in range(103):
            ctx.spawn(Behaviors.receive(ignore), f"worker-{number}")
        return Behaviors.receive(ignore)

    desk.node.spawn(Behaviors.setup(team), "team")
    await desk.ann.read()
    rows = (await desk.node.inspector.tree()).rows
    shown = [(row.depth, row.name, row.entities, row.omitted) for row in rows]
    assert shown[:3] == [(0, "Notebook", 1, 0), (0, "team", None, 3), (1, "worker-0", None, 0)]
    assert len(rows) == 102


async def test_dead_letters_are_strings_that_keep_no_message_alive(desk: Desk[TestSystem]) -> None:
    ref = desk.node.spawn(Behaviors.receive(ignore), "gone")
    await desk.node.stop(ref)
    ref.tell(Note("a"))
    ref.tell(Note("b"))
    note = Note("c")
    alive = weakref.ref(note)
    desk.node.dead_letters.tell(note)
    del note
    gc.collect(1)
    letters = (await desk.node.inspector.dead_letters()).letters
    assert [(each.recipient, each.message, each.count) for each in letters] == [
        ("/$dead-letters", "Note", 1),
        ("/gone", "Note", 2),
    ]
    assert alive() is None


async def test_message_that_was_set_aside_can_be_retried_or_discarded(desk: Desk[TestSystem]) -> None:
    inspector = desk.node.inspector
    await desk.tell(refuse)
    await desk.tell(refuse)
    page = await inspector.set_aside(1)
    [first], [second] = page.messages, (await inspector.set_aside(after=page.messages[0].number)).messages
    assert (first.id, first.text, page.has_more) == ("ann", "run(script=0)", True)
    assert [(each.type, each.states, each.set_aside) for each in (await inspector.store()).types] == [("Notebook", 1, 2)]

    desk.scripts[0] = hang
    await inspector.retry(first.number)
    await inspector.discard(second.number)
    await anyio.sleep(7)
    assert await desk.stored_lines() == ["later", "later", "not committed"]
    assert (await inspector.set_aside()).messages == ()
    with pytest.raises(RequestRefusedError, match=f"no message {first.number}"):
        await inspector.discard(first.number)


@pytest.mark.parametrize(
    ("method", "arguments", "error", "text"),
    [
        ("entity", ("Note", "ann"), RequestRefusedError, "the types are Notebook"),
        ("entity", ("Notebook", ""), SettingsError, "id must be"),
        ("top", (101,), SettingsError, "1 to 100"),
        ("tree", ("n9",), RequestRefusedError, "n9 is not a member: these are "),
        ("down", ("n9",), RequestRefusedError, "n9 is not a member: these are "),
    ],
)
async def test_mistakes_are_explained(
    desk: Desk[TestSystem], method: str, arguments: tuple[Any, ...], error: type[AskError], text: str
) -> None:
    await desk.ann.read()
    with pytest.raises(error, match=text):
        await getattr(desk.node.inspector, method)(*arguments)


async def test_inspector_needs_a_running_system() -> None:
    with pytest.raises(SystemClosedError):
        await TestSystem().inspector.cluster()
