"""Entities and durable actors keep the stored fields that their release does not know (W12)."""

from dataclasses import dataclass, field, make_dataclass, replace
from typing import Any

import pytest

from casty_trio import ActorContext, ActorRef, Behaviors, Entity, message
from casty_trio.errors import CastyError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


def release(*, has_notes: bool, removed_fields: tuple[str, ...] = ()) -> Any:
    """One release of an entity class. The state and its lines may have a ``note``."""
    notes = [("note", str, "")] if has_notes else []
    declare_line, declare_state = (message(f"unknown.{name}", removed_fields=removed_fields) for name in ("Line", "Cart"))
    line: Any = declare_line(make_dataclass("Line", [("count", int), *notes]))
    lines: Any = ("lines", list[line], field(default_factory=list))
    contents: Any = declare_state(make_dataclass("Contents", [lines, *notes]))

    class Cart(Entity[contents]):
        async def add(self, note: str) -> None:
            self.state.lines.append(line(1, note) if has_notes else line(1))
            if has_notes:
                self.state.note = note

        async def double(self) -> None:
            self.state.lines[0].count *= 2

        async def delete(self) -> None:
            self.ctx.delete()

        async def notes(self) -> list[str]:
            return [getattr(each, "note", "?") for each in (self.state, *self.state.lines)]

    return Cart


async def call(store: MemoryStore, cls: Any, *calls: tuple[str, ...]) -> Any:
    """Run a release for some calls of one entity, and return the last result."""
    async with TestSystem(store=store) as system:
        system.serve(cls)
        return [await getattr(system.entity(cls, "a"), method)(*arguments) for method, *arguments in calls][-1]


@pytest.fixture
async def store() -> MemoryStore:
    """A store in which the release with notes has stored a cart."""
    await call(store := MemoryStore(), release(has_notes=True), ("add", "gift"))
    return store


async def test_old_release_keeps_new_fields_through_several_changes(
    store: MemoryStore, caplog: pytest.LogCaptureFixture
) -> None:
    """W12."""
    await call(store, release(has_notes=False), ("add", ""), ("notes",), ("add", ""))
    assert await call(store, release(has_notes=True), ("notes",)) == ["gift", "gift", "", ""]
    assert caplog.text.count("Contents has the field 'note', which this release does not know") == 1


async def test_change_that_could_lose_a_field_fails_and_is_rolled_back(store: MemoryStore) -> None:
    """W12."""
    async with TestSystem(store=store) as system:
        system.serve(old := release(has_notes=False))
        with pytest.raises(CastyError, match=r"Line has the field 'note'.*removed_fields=\['note'\]"):
            await system.entity(old, "a").double()
        await system.entity(old, "a").add("")
    assert await call(store, release(has_notes=True), ("notes",)) == ["gift", "gift", ""]


async def test_removed_field_is_deleted_by_the_next_change(store: MemoryStore) -> None:
    await call(store, release(has_notes=False, removed_fields=("note",)), ("double",))
    assert await call(store, release(has_notes=True), ("notes",)) == ["", ""]


async def test_unknown_fields_are_deleted_with_the_state(store: MemoryStore) -> None:
    await call(store, release(has_notes=False), ("delete",), ("add", ""))
    assert await call(store, release(has_notes=True), ("notes",)) == ["", ""]


@dataclass(frozen=True)
class Count:
    reply_to: ActorRef[str]


async def test_durable_behaviour_keeps_a_new_field() -> None:
    def on_command(ctx: ActorContext[Count], state: Any, command: Count) -> Any:
        command.reply_to.tell(f"{state.count} {getattr(state, 'note', '?')}")
        return replace(state, count=state.count + 1)

    store, replies = MemoryStore(), list[str]()
    for notes in ([("note", str, "first")], [], [("note", str, "")]):
        counter = message("unknown.Counter")(make_dataclass("Counter", [("count", int, 0), *notes], frozen=True))
        behavior = Behaviors.durable_state(initial_state=counter(), on_command=on_command, entity_id="a")
        async with TestSystem(store=store) as system:
            replies.append(await system.ask(system.spawn(behavior, "counter"), Count))
    assert replies == ["0 first", "1 ?", "2 first"]
