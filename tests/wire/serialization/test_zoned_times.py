"""Times keep their zone and their fold."""

from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from casty_trio import ActorRef, Entity, message
from casty_trio._monitoring.stored_values import plain_value
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio.errors import DecodeError, EncodeError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.wire.serialization.class_versions import unnamed_version, version
from tests.wire.serialization.generated_messages import FakeRef, read_ref, write_ref
from tests.wire.serialization.stored import reloaded, state_codec

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)  # the clocks go back


class Colour(Enum):
    RED = 1


@dataclass(frozen=True)
class Plain:
    at: datetime
    others: tuple[UUID, Decimal, bytes, Colour, timedelta] = (UUID(int=1), Decimal("1.50"), b"a", Colour.RED, timedelta(1))


@attrs.frozen
class Attrs:
    at: datetime


class Struct(msgspec.Struct, rename="upper", tag=True):
    at: Annotated[datetime, msgspec.Meta(tz=True)]


class ArrayStruct(msgspec.Struct, array_like=True, tag=True):
    at: datetime


class Row(NamedTuple):
    at: datetime


class Keys(TypedDict):
    at: datetime


class Model(pydantic.BaseModel):
    at: pydantic.AwareDatetime
    inner: list[Plain]


@dataclass
class Tree:
    at: datetime | None = None
    children: list[Tree] = field(default_factory=list["Tree"])


PLACES: dict[str, tuple[Any, Callable[[datetime], object]]] = {
    "field": (datetime, lambda at: at),
    "optional": (datetime | None, lambda at: at),
    "plain union": (list[int | datetime], lambda at: [1, at]),
    "class in a plain union": (list[str | Plain], lambda at: ["a", Plain(at)]),
    "union": (Plain | Attrs, Attrs),
    "any": (Any, lambda at: {"a": [at]}),
    "list": (list[Plain], lambda at: [Plain(at.astimezone(UTC)), Plain(at)]),
    "set": (frozenset[Plain], lambda at: frozenset([Plain(at)])),
    "tuple": (tuple[int, datetime], lambda at: (1, at)),
    "values": (dict[UUID, datetime], lambda at: {UUID(int=1): at}),
    "keys": (dict[tuple[datetime, Colour], int], lambda at: {(at, Colour.RED): 1}),
    "keys of tagged values": (dict[datetime, Any], lambda at: {at: 1}),
    "struct": (Struct, Struct),
    "array": (ArrayStruct, ArrayStruct),
    "named tuple": (Row, Row),
    "typed dict": (Keys, lambda at: {"at": at}),
    "pydantic": (Model, lambda at: Model(at=at, inner=[Plain(at)])),
    "recursive": (Tree, lambda at: Tree(None, [Tree(), Tree(None, [Tree(at)])])),
}


@pytest.mark.parametrize("place", PLACES)
def test_time_keeps_its_zone_at_any_place(place: str) -> None:
    """W10."""
    annotation, make = PLACES[place]
    state = unnamed_version(part=annotation)(make(REPEATED))
    assert repr(reloaded(state)) == repr(state)


@pytest.mark.parametrize(
    "value",
    [
        REPEATED.replace(fold=0),
        REPEATED.replace(tzinfo=None),
        REPEATED.replace(tzinfo=ZoneInfo("UTC")),
        REPEATED.replace(tzinfo=timezone(timedelta(hours=-3, minutes=-30))),
        datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN),  # the clocks skip this time
        datetime.max.replace(tzinfo=ZoneInfo("America/Argentina/Buenos_Aires")),
        time(9, tzinfo=BERLIN),
    ],
    ids=repr,
)
def test_each_kind_of_time_comes_back_the_same(value: object) -> None:
    assert repr(reloaded(value)) == repr(value)


def test_time_in_utc_stays_a_timestamp() -> None:
    at = datetime(2030, 1, 1, tzinfo=UTC)
    assert Codec().encode(Attrs(at), write_ref)[1] == msgspec.msgpack.encode({"at": at})


def test_post_init_sees_the_local_time() -> None:
    hours: list[int] = []
    cls = make_dataclass("Alarm", [("at", datetime)], namespace={"__post_init__": lambda self: hours.append(self.at.hour)})
    reloaded(cls(REPEATED))
    assert set(hours) == {2}


def test_forwarded_message_keeps_its_zone_and_its_refs() -> None:
    codec, ref = Codec(), FakeRef("a")
    sent = unnamed_version(at=datetime, reply_to=ActorRef[int])(REPEATED, ref)
    received = EncodedMessage(*codec.encode(sent, write_ref), read_ref, codec.decode).decode()
    assert (received.at.tzinfo, received.reply_to) == (BERLIN, ref)


def test_upcaster_gets_and_returns_times_with_zones() -> None:
    old = version("zones.Alarm", at=datetime)
    stored = state_codec(old).encode(old(REPEATED))
    upcasters = [lambda fields: {"next": fields["at"] + timedelta(days=1)}]
    new = message("zones.Alarm", upcasters=upcasters)(unnamed_version(next=datetime))
    assert repr(state_codec(new).decode(stored).next) == repr(REPEATED + timedelta(days=1))


@pytest.mark.parametrize("key", [b"Europe/Nobody", b"../etc/passwd"])
def test_unknown_zone_is_an_error_with_a_remedy(key: bytes) -> None:
    codec = state_codec(Plain)
    with pytest.raises(DecodeError, match="tzdata"):
        codec.decode(codec.encode(Plain(REPEATED)).replace(b"Europe/Berlin", key))


def test_wrong_value_in_a_field_for_a_time_is_refused() -> None:
    wrong: Any = 5
    with pytest.raises(EncodeError, match=r"Expected `datetime`, got `int` - at `\$.at`"):
        state_codec(Plain).encode(Plain(wrong))


def test_tools_show_the_zone() -> None:
    assert plain_value(state_codec().encode(REPEATED))["value"] == "2030-10-27T02:30:00+01:00[Europe/Berlin]"


class Calendar(Entity[Tree]):
    async def plan(self, at: datetime) -> None:
        self.ctx.schedule("note", 1, self.note, at)

    async def note(self, at: datetime) -> None:
        self.state.at = at
        self.ctx.emit(Plain(at))

    async def read(self) -> datetime | None:
        return self.state.at


@long_on_asyncio
@pytest.mark.anyio
async def test_zone_survives_a_call_a_timer_an_event_and_a_state(entity_system: TestSystem) -> None:
    system = entity_system
    system.serve(Calendar)
    calendar = system.entity(Calendar, "a")
    await calendar.plan(REPEATED)
    _, event = await anext(system.follow(calendar, Plain))
    assert repr(event.at) == repr(await calendar.read()) == repr(REPEATED)
