"""A value comes back as it was, or is refused when it is sent (W10)."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import anyio
import attrs
import msgspec
import pydantic
import pytest

from casty_trio import ActorContext, ApplicationError, Behavior, Behaviors, Entity, job
from casty_trio._durable.entities.application_errors import ErrorCodec
from casty_trio.errors import CastyError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.wire.serialization.stored import state_codec

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

MORNING = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass
class Event:
    pass


@dataclass
class Paid(Event):
    amount: int


class Model(pydantic.BaseModel):
    pass


class PaidModel(Model):
    amount: int


class Struct(msgspec.Struct):
    pass


class PaidStruct(Struct):
    amount: int


@dataclass
class Growing:
    total: int

    def __post_init__(self) -> None:
        self.total += 1


def double(number: int) -> int:
    return 2 * number


@attrs.define
class Converted:
    total: int = attrs.field(converter=double)
    note: Any = None  # without such a field, decoding calls no constructor


async def deliver(place: str, annotation: Any, value: object) -> str:
    """Return the `repr` of the value that arrives."""

    class Printer(Entity[None]):
        async def show(self, value: annotation) -> str:
            return repr(value)

        async def declare(self, value: Growing) -> None: ...

    @job
    async def show(value: annotation) -> str:
        return repr(value)

    async with TestSystem() as system:
        system.serve(Printer)
        if place == "call":
            return await system.entity(Printer, "a").show(value)
        system.serve(show)
        return await (await system.job(show).start(value)).result()


@long_on_asyncio
@pytest.mark.parametrize("place", ["call", "job"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str | Sequence[str], ["a"]),
        (str | Sequence[str] | None, ("a",)),
        (str | Mapping[str, Any], {"a": 1}),
        (Event, Paid(1)),
        (list[Event | str], [Event(), Paid(1), "a"]),
        (Model | None, PaidModel(amount=1)),
        (Struct, PaidStruct(1)),
        (pydantic.AwareDatetime, MORNING),
        (Converted, Converted(0)),
    ],
)
async def test_value_arrives_as_it_was(place: str, annotation: Any, value: object) -> None:
    assert await deliver(place, annotation, value) == repr(value)


@pytest.mark.parametrize("place", ["call", "job"])
@pytest.mark.parametrize(
    ("annotation", "value"), [(Growing, Growing(1)), (list[Converted], [Converted(1)]), (Any, Growing(1))]
)
async def test_value_that_would_change_is_refused(place: str, annotation: Any, value: object) -> None:
    """W10."""
    with pytest.raises(CastyError, match="total would not be the same"):
        await deliver(place, annotation, value)


class UnpaidError(ApplicationError):
    def __init__(self, paid: Paid) -> None:
        self.paid = paid


async def test_caller_knows_the_classes_in_the_constructor_of_an_error() -> None:
    raised = ErrorCodec(state_codec()).encode(UnpaidError(Paid(1)))
    assert vars(ErrorCodec(state_codec()).decode(raised)) == {"paid": Paid(1)}


async def test_error_whose_argument_would_change_is_refused() -> None:
    with pytest.raises(CastyError, match="total would not be the same"):
        ErrorCodec(state_codec(Growing)).encode(ApplicationError(Growing(1)))


@dataclass
class Envelope:
    event: Event


@pytest.mark.parametrize("value", [Envelope(Paid(1)), Paid(1)])
async def test_any_does_not_admit_a_class_that_was_only_emitted(value: object) -> None:
    """W14."""

    class Log(Entity[None]):
        async def add(self) -> None:
            self.ctx.emit(Envelope(Paid(1)))

        async def read(self) -> list[Any]:
            return [event async for _, event in self.ctx.history(Envelope)]

    @job
    async def keep(value: Any) -> None: ...

    async with TestSystem() as system:
        system.serve(Log)
        system.serve(keep)
        await system.entity(Log, "a").add()
        assert await system.entity(Log, "a").read() == [Envelope(Paid(1))]
        with pytest.raises(CastyError, match="field of any type"):
            await system.job(keep).start(value)


async def test_state_stores_a_new_default_with_its_next_change() -> None:
    store = MemoryStore()

    async def release(*added: Any) -> str:
        slot: Any = make_dataclass("Slot", [("count", int, 0), *added])
        slots: Any = make_dataclass("Slots", [("by_time", dict[datetime, slot], field(default_factory=dict))])

        class Calendar(Entity[slots]):
            async def book(self) -> str:
                self.state.by_time.setdefault(MORNING, slot()).count += 1
                return repr(self.state.by_time[MORNING])

        async with TestSystem(store=store) as system:
            system.serve(Calendar)
            return await system.entity(Calendar, "a").book()

    await release()
    await release(("currency", str, "EUR"))
    assert await release(("currency", str, "USD")) == "Slot(count=3, currency='EUR')"


@pytest.mark.parametrize("empty", [[], {}, set()])
async def test_container_without_an_annotation_is_refused(empty: object) -> None:
    contents: Any = make_dataclass("Contents", [], namespace={"items": empty})

    class Cart(Entity[list[contents]]):
        pass

    async with TestSystem() as system:
        with pytest.raises(CastyError, match="items has no annotation"):
            system.serve(Cart)


@dataclass
class Counts:
    by_name: dict[str, int]


async def test_actor_copies_an_initial_state_that_cannot_be_encoded() -> None:
    initial = Counts(defaultdict(int))
    applied = anyio.Event()

    def on_command(ctx: ActorContext[str], state: Counts, command: str) -> Behavior[str]:
        return Behaviors.persisted([command])

    def on_event(state: Counts, event: str) -> Counts:
        state.by_name[event] += 1
        applied.set()
        return state

    async with TestSystem() as system:
        counter = Behaviors.event_sourced(initial_state=initial, on_command=on_command, on_event=on_event, entity_id="a")
        system.spawn(counter, "a").tell("tea")
        await applied.wait()
    assert not initial.by_name
