"""Typed dicts as messages, states and events, and in their fields (W10)."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NotRequired, Required, TypedDict

import msgspec
import pydantic
import pytest
import typing_extensions

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio.errors import DecodeError, EncodeError
from casty_trio.stores import MemoryStore
from tests.wire.serialization.generated_messages import read_ref, round_trip, write_ref
from tests.wire.serialization.stored import reloaded, state_codec


@dataclass(frozen=True)
class Item:
    name: str


class Added(TypedDict):
    kind: Literal["added"]
    item: Item
    note: NotRequired[Any]


class Removed(typing_extensions.TypedDict):
    kind: typing_extensions.ReadOnly[Literal["removed"]]
    item: str


class Options(typing_extensions.TypedDict, total=False):
    folder: Required[Annotated[Path, "a comment"]]
    token: pydantic.SecretStr
    size: Annotated[int, pydantic.Field(alias="Size", gt=0)]


class Counted(TypedDict):
    value: int


class Named(TypedDict):
    value: str


@dataclass(frozen=True)
class Change:
    what: Added | Removed | Counted | Named | int
    options: Options | None = None


class Settings(pydantic.BaseModel):
    options: Options


OPTIONS: Options = {"folder": Path("/a"), "token": pydantic.SecretStr("s")}


@pytest.mark.parametrize(
    "value",
    [
        Change({"kind": "added", "item": Item("a")}),
        Change({"kind": "added", "item": Item("a"), "note": (1,)}, OPTIONS),
        Change({"kind": "removed", "item": "a"}, {"folder": Path()}),
        Settings.model_validate({"options": {"folder": "/a", "Size": 1}}),
    ],
)
def test_typed_dict_in_a_field_comes_back_the_same(value: Any) -> None:
    assert round_trip(Codec(), value) == reloaded(value) == value


def test_typed_dict_as_a_state_keeps_all_its_keys() -> None:
    state = {**OPTIONS, "unknown": [1]}
    assert reloaded(state, Options) == state


def test_sender_of_a_typed_dict_needs_no_registration() -> None:
    added: Added = {"kind": "added", "item": Item("a")}
    assert Codec([Added]).decode(*Codec().encode(added, write_ref), read_ref) == added
    with pytest.raises(EncodeError, match="complex is in a field of any type"):
        Codec().encode({"number": 1j}, write_ref)


def test_state_with_a_class_that_was_only_sent_is_refused() -> None:
    """A restarted program would not know the class."""
    codec = state_codec(dict)
    codec.codec.encode(Item("a"), write_ref)
    with pytest.raises(EncodeError, match=r"Item .* is not registered"):
        codec.encode({"item": Item("a")})


@pytest.mark.parametrize(
    ("what", "options", "reason"),
    [
        (1, {"folder": Path(), "colour": "red"}, "Options has no key 'colour'"),
        (1, {}, r"Options\.folder is required"),
        (1, [], "expected .*Options, not builtins.list"),
        ({"kind": "other", "item": "a"}, None, "fits none of"),
        ({"value": 1}, None, "fits several of"),
    ],
)
def test_dict_that_would_change_is_refused_at_the_sender(what: Any, options: Any, reason: str) -> None:
    with pytest.raises(EncodeError, match=reason):
        Codec().encode(Change(what, options), write_ref)


def test_typed_dict_from_a_peer_needs_its_required_keys() -> None:
    with pytest.raises(DecodeError, match="missing required field `folder`"):
        Codec([Settings]).decode(wire_name(Settings), msgspec.msgpack.encode({"options": {}}), read_ref)


async def test_reader_selects_events_by_their_typed_dict() -> None:
    events: list[Added | Removed] = [{"kind": "added", "item": Item("a")}, {"kind": "removed", "item": "a"}]

    def on_command(ctx: ActorContext[ActorRef[int]], state: Counted, reply_to: ActorRef[int]) -> Behavior[ActorRef[int]]:
        return Behaviors.persisted(events, reply=lambda: reply_to.tell(0))

    def on_event(state: Counted, event: Added | Removed) -> Counted:
        return {"value": state["value"] + 1}

    cart = Behaviors.event_sourced(initial_state=Counted(value=0), on_command=on_command, on_event=on_event, entity_id="a")
    async with ActorSystem(store=MemoryStore()) as system:
        await system.ask(system.spawn(cart), lambda reply_to: reply_to)
        assert [each.event async for each in system.persisted_events(Removed, follow=False)] == events[1:]
