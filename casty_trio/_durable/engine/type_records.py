"""Records each served type in the store, and ends a node whose release would miss or misread the stored values (W16).

The node ends, instead of failing the calls of one type, so that a rolling deploy stops at its first node. Until then, all
work of that type waits, so callers repeat it on other nodes.

A release is refused only if the store has values that it would misread. A release that has run before is never refused,
because old nodes restart during a deploy, and deploys are rolled back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
import msgspec

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._durable.engine.store_calls import BATCH, StoreCalls
from casty_trio._stores.records import StateClaim
from casty_trio._stores.runs.records import RunQuery
from casty_trio._stores.state_index import StateQuery
from casty_trio._stores.system_records import SERVED_TYPES, decode_record, update_record
from casty_trio._wire.serialization.stored.layouts import TypeLayout, find_change, layout_of
from casty_trio._wire.serialization.stored.state_codec import StateCodec, stored_name
from casty_trio._wire.serialization.types.type_names import defined_class, wire_name
from casty_trio.errors import CastyError, StaleOwnerError, UnsupportedTypeError, UsageError

MAX_LAYOUTS: Final = 20
"""The number of layouts that a record keeps for each place. A rollback to an older one is checked like a new release."""

WRITE_TIMEOUT: Final = 1.0
"""Seconds for which a node that stops waits until its records are stored."""

STATES: Final = "states"
EVENTS: Final = "events "
"""The place of the states of a type, and the start of the place of each class of its events. Its wire name follows."""


class ClassOutline(msgspec.Struct, frozen=True):
    """The module and the public methods of a class, by which it is recognized after it was renamed."""

    module: str
    methods: list[str]
    is_actor: bool = False  # otherwise, it is an `Entity`

    def may_have_become(self, new: ClassOutline) -> bool:
        return (self.module, self.is_actor) == (new.module, new.is_actor) and set(self.methods) <= set(new.methods)


class TypeRecord(msgspec.Struct, frozen=True):
    """The stored record of one type. ``layouts`` has the accepted layouts of each place, with the last used one last."""

    definition: ClassOutline | None = None
    layouts: dict[str, list[TypeLayout]] = {}


class Place(msgspec.Struct, frozen=True):
    """One kind of stored values of a type, such as its states. ``has_values`` asks the store whether any exist."""

    layout: TypeLayout
    has_values: Callable[[], Awaitable[object]]


class TypeRecords:
    """Compares the types of one node with their records, and then updates these records.

    Attributes:
        unchecked: the types that have not passed their check, each with an event that is set when it has.
    """

    def __init__(self, calls: StoreCalls, codec: StateCodec, nursery: ServiceNursery) -> None:
        self.unchecked: dict[str, anyio.Event] = {}
        self._calls = calls
        self._codec = codec
        self._nursery = nursery
        self._writes: list[anyio.Event] = []

    def add_type(
        self,
        name: str,
        state_type: Any,
        *,
        parameters: Mapping[tuple[str, str], Any] = {},
        definition: ClassOutline | None = None,
        defined_names: Callable[[], Collection[str]] | None = None,
    ) -> None:
        """Check a sharded type in a task. Its actors load no state until it has passed, and a refusal ends the node.

        Parameters:
            name: the name of the sharded type, or the path of a singleton with a kept value.
            state_type: the annotation of its states.
            parameters: the annotations of the arguments that tells and timers may store, by method and parameter.
            definition: describes its class.
            defined_names: returns the types that this process defines. Pass it if ``name`` is only the name of the class,
                so that a rename of the class changes it.
        """
        self._codec.declare(state_type)
        places = {STATES: Place(layout_of(self._codec.codec, state_type), partial(self._first_state, name))}
        for (method, parameter), annotation in parameters.items():
            has_calls = partial(self._has_calls, name, method)
            places |= self._argument_place(f"tells and timers for {method}({parameter})", annotation, has_calls)

        async def check(record: TypeRecord | None) -> None:
            if record is not None:
                await self._refuse_renamed_state(name, state_type, record, places[STATES].layout)
                places.update(self._event_places(name, record))
            elif definition is not None and defined_names is not None:
                await self._refuse_renamed_class(name, definition, defined_names())

        self._start_check(name, definition, places, check)

    def add_workflow_type(self, name: str, annotations: Mapping[str, Any]) -> None:
        """Like `add_type`, for the arguments and results in the runs of a workflow type. The keys describe the values."""
        has_runs = partial(self._calls.retry, partial(self._calls.store.runs.find, RunQuery(name, limit=1)))
        places: dict[str, Place] = {}
        for place, annotation in annotations.items():
            places |= self._argument_place(place, annotation, has_runs)
        if places:
            self._start_check(name, None, places)

    def add_event_class(self, name: str, cls: type) -> None:
        """Record a class of the events of a type, so that the next release is checked against it. No annotation names it."""
        layout = layout_of(self._codec.codec, cls)

        async def record() -> None:
            await self._write(name, await self._read(name), None, {EVENTS + wire_name(cls): layout}, ())

        if any(shape.version for shape in layout.shapes):
            self._start_write(record, name)

    async def wait_checked(self, *names: str) -> None:
        """Wait until some types have passed their checks. After a refusal, this waits until the node ends."""
        for name in names:
            if name in self.unchecked:
                await self.unchecked[name].wait()

    async def wait_written(self) -> None:
        """Wait a moment for records that are not stored yet. A database role that may not write never stores them."""
        with anyio.move_on_after(WRITE_TIMEOUT):
            while self._writes:
                await self._writes[0].wait()

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _start_check(
        self,
        name: str,
        definition: ClassOutline | None,
        places: dict[str, Place],
        check_type: Callable[[TypeRecord | None], Awaitable[None]] | None = None,
    ) -> None:
        passed = self.unchecked.setdefault(name, anyio.Event())

        async def check() -> None:
            record = await self._read(name)
            if check_type is not None:
                await check_type(record)
            replaced = await self._refuse_changes(name, record or TypeRecord(), places)
            self.unchecked.pop(name, None)
            passed.set()

            # A release that is refused for another type must not become the one with which the next release is compared.
            await self.wait_checked(*self.unchecked)
            layouts = {key: place.layout for key, place in places.items()}
            self._start_write(partial(self._write, name, record, definition, layouts, replaced), name)

        self._nursery.start_soon(check, f"checks {name}")

    async def _refuse_changes(self, name: str, record: TypeRecord, places: Mapping[str, Place]) -> list[str]:
        """Raise if stored values would be misread. Returns the places that have such a change, but no values."""
        replaced: list[str] = []
        for key, place in places.items():
            earlier = record.layouts.get(key, [])
            if place.layout not in earlier and (change := find_change(earlier, place.layout)):
                if await place.has_values():
                    raise _refusal(f"{name} would misread its stored {key}: {change}")
                replaced.append(key)
        return replaced

    async def _refuse_renamed_state(self, name: str, state_type: Any, record: TypeRecord, layout: TypeLayout) -> None:
        """Raise if no class of the states has kept its name, and a stored state has a class that is unknown here."""
        earlier = record.layouts.get(STATES, [])
        if not earlier or layout in earlier or layout.root_names & earlier[-1].root_names:
            return

        if state := await self._first_state(name):
            try:
                self._codec.decode(state, state_type)
            except UnknownTypeNameError:
                old = stored_name(state)
                cure = f'If you have renamed it, write @message("{old}") above the class'
                raise _refusal(f"{name} has stored states of the class {old!r}, which this release lacks. {cure}") from None
            except CastyError:
                return  # the calls of that actor report it

    async def _refuse_renamed_class(self, name: str, new: ClassOutline, defined: Collection[str]) -> None:
        """Raise if a type with stored actors has left the module of this new class, and had no other methods.

        A weaker likeness would also match the types of another service that shares the store.
        """
        if await self._has_actors(name):  # a release without records has stored them
            return

        for row in await self._calls.retry(partial(self._calls.store.states, SERVED_TYPES, ("", ""), BATCH)):
            old_name = row.entity_id
            record = None if old_name in defined else await self._read(old_name)
            old = None if record is None else record.definition
            is_alike = old is not None and old.may_have_become(new)
            if is_alike and await self._has_actors(old_name):
                name, old_name = name.removeprefix("/"), old_name.removeprefix("/")
                place = "in the call of spawn" if new.is_actor else "in its keywords"
                raise _refusal(
                    f"{name} is new, and {new.module} no longer defines {old_name}, which has stored states. If you have "
                    f'renamed the class, write name="{old_name}" {place}. If {name} is a new type, write '
                    f'name="{name}"'
                )

    def _argument_place(self, key: str, annotation: Any, has_values: Callable[[], Awaitable[object]]) -> dict[str, Place]:
        # An argument with a renamed field waits for another release (W13), so only enums and arrays need a record.
        layout = layout_of(self._codec.codec, annotation, with_fields=False)
        return {key: Place(layout, has_values)} if any(shape.meanings for shape in layout.shapes) else {}

    def _event_places(self, name: str, record: TypeRecord) -> dict[str, Place]:
        """Return a place for each recorded class of events that this process defines."""
        registry = self._codec.codec.registry
        places: dict[str, Place] = {}
        for key in record.layouts:
            class_name = key.removeprefix(EVENTS)
            if key != class_name and (cls := registry.class_named(class_name) or defined_class(class_name)):
                with suppress(UnsupportedTypeError):  # `emit` and the readers report that
                    self._codec.register_for_readers(cls)
                    places[key] = Place(layout_of(self._codec.codec, cls), partial(self._has_actors, name))
        return places

    # --- The store ----------------------------------------------------------------------------------------------------

    def _start_write(self, write: Callable[[], Awaitable[None]], name: str) -> None:
        self._writes.append(written := anyio.Event())

        async def run() -> None:
            await write()
            self._writes.remove(written)
            written.set()

        self._nursery.start_soon(run, f"records {name}")

    async def _write(
        self,
        name: str,
        stored: TypeRecord | None,
        definition: ClassOutline | None,
        layouts: Mapping[str, TypeLayout],
        replaced: Collection[str],
    ) -> None:
        """Make ``layouts`` the last used ones. The ``replaced`` places forget their earlier layouts, which no longer fit."""

        def update(record: TypeRecord | None) -> TypeRecord:
            record = record or TypeRecord()
            updated = dict(record.layouts)
            for key, layout in layouts.items():
                earlier = [] if key in replaced else [each for each in updated.get(key, []) if each != layout]
                updated[key] = [*earlier, layout][-MAX_LAYOUTS:]
            return TypeRecord(definition or record.definition, updated)

        async def write() -> None:
            claim = StateClaim(SERVED_TYPES, name, self._calls.new_number())
            with suppress(StaleOwnerError):  # many nodes of this release write the same record
                await update_record(self._calls.store, claim, TypeRecord, update)

        if update(stored) != stored:
            await self._calls.retry_in_background(write, f"this node cannot record the type {name}")

    async def _read(self, name: str) -> TypeRecord | None:
        return decode_record(await self._calls.retry(partial(self._calls.store.read, SERVED_TYPES, name)), TypeRecord)

    async def _has_actors(self, name: str) -> bool:
        if name.startswith("/"):
            return await self._first_state(name) is not None
        return bool(await self._calls.retry(partial(self._calls.store.states, name, ("", ""), 1)))

    async def _first_state(self, name: str) -> bytes | None:
        if name.startswith("/"):
            row = await self._calls.retry(partial(self._calls.store.read, "", name[1:]))
            return None if row is None else row.state

        after: str | None = ""
        while after is not None:
            page = await self._calls.retry(partial(self._calls.store.find, StateQuery(name, after=after, limit=1)))
            assert page is not None, "a query without fields needs no index"
            if page.states:
                return page.states[0][1]
            after = page.after
        return None

    async def _has_calls(self, name: str, method: str) -> bool:
        """Whether a stored message for a type contains the name of a method. This may read all stored messages."""
        after = 0
        while messages := await self._calls.retry(partial(self._calls.store.list_messages, None, after, BATCH)):
            if any(each.kind == name and method.encode() in each.message for each in messages):
                return True
            after = messages[-1].position
        return False


def _refusal(problem: str) -> UsageError:
    return UsageError(f"{problem}. This node ends; see docs/how-to/change-stored-classes.md")
