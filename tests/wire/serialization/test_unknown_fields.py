"""A release keeps the stored fields that it does not know, or refuses the change."""

from collections.abc import Callable, Sequence
from dataclasses import make_dataclass
from datetime import datetime
from functools import partial
from typing import Any, TypedDict
from zoneinfo import ZoneInfo

import attrs
import cattrs
import msgspec
import pydantic
import pytest
from hypothesis import given, strategies as st

from casty_trio import ActorRef, message
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._wire.serialization.stored.unknown_fields import find_unknown_fields
from casty_trio.errors import EncodeError, UnsupportedTypeError
from tests.wire.serialization.generated_messages import CODEC, MESSAGES, FakeRef, read_ref, write_ref
from tests.wire.serialization.stored import state_codec

TUPLE: Any = tuple  # type checkers accept no variables in the arguments of the classes themselves
DICT: Any = dict
LIST: Any = list
SET: Any = set
SEQUENCE: Any = Sequence

Fields = list[tuple[str, Any]]
Change = Callable[[Any, Any], Any]
"""Takes the value of the state's field and the class of the items, and returns the next value."""


def frozen_class(name: str, fields: Fields) -> Any:
    return make_dataclass(name, fields, frozen=True)


def attrs_class(name: str, fields: Fields) -> Any:
    return attrs.make_class(name, {field: attrs.field(type=kind) for field, kind in fields})


def model_class(name: str, fields: Fields) -> Any:
    definitions: dict[str, Any] = {field: (kind, ...) for field, kind in fields}
    return pydantic.create_model(name, **definitions)


def typed_dict_class(name: str, fields: Fields) -> Any:
    define: Any = TypedDict
    return define(name, dict(fields))


class Releases:
    """Two releases of a state with one field. Its items have a ``note`` only in the new release."""

    def __init__(self, place: Callable[[Any], Any], define: Callable[[str, Fields], Any] = frozen_class) -> None:
        self.old_item, self.new_item = define("Item", [("size", int)]), define("Item", [("size", int), ("note", Any)])
        self._old_state = make_dataclass("State", [("part", place(self.old_item))])
        self._new_state = make_dataclass("State", [("part", place(self.new_item))])
        self._old, self._new = state_codec(self._old_state, self.old_item), state_codec(self._new_state, self.new_item)

    def item(self, size: int, note: object = "kept") -> Any:
        return self.new_item(size=size, note=note)

    def after(self, part: object, change: Change) -> Any:
        """Store a value with the new release, change it with the old one, and read it with the new one."""
        return self._new.decode(self.stored_after(part, change)).part

    def stored_after(self, part: object, change: Change) -> bytes:
        stored = self._new.encode(self._new_state(part))
        encoded = self._old.encode(self._old_state(change(self._old.decode(stored).part, self.old_item)))
        unknown = find_unknown_fields(self._old, stored)
        return encoded if unknown is None else unknown.add_to(encoded)


def with_default(name: str, fields: Fields) -> Any:
    """The new release can read the items that the old one has added."""
    return make_dataclass(name, [(*field, None) for field in fields], frozen=True)


@pytest.mark.parametrize(
    "define",
    [
        make_dataclass,
        attrs_class,
        model_class,
        typed_dict_class,
        partial(msgspec.defstruct, tag=True, rename="upper"),
    ],
    ids=["dataclass", "attrs", "pydantic", "typed dict", "struct"],
)
def test_field_of_each_kind_of_class_is_kept(define: Callable[[str, Fields], Any]) -> None:
    releases = Releases(lambda item: item, define)
    assert releases.after(releases.item(1), lambda _, item: item(size=2)) == releases.item(2)


def test_last_items_of_a_class_that_is_an_array_are_kept() -> None:
    old, new = (
        msgspec.defstruct("Row", fields, array_like=True, tag=True) for fields in ([("a", int)], [("a", int), ("b", int)])
    )
    unknown = find_unknown_fields(state_codec(old), state_codec(new).encode(new(1, 2)))
    assert unknown is not None
    assert state_codec(new).decode(unknown.add_to(state_codec(old).encode(old(3)))) == new(3, 2)


PLACES: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "optional": (lambda item: item | None, lambda item: item),
    "union": (lambda item: item | dict[str, int] | int, lambda item: item),
    "any": (lambda item: Any, lambda item: {"a": item}),
    "tuple": (lambda item: TUPLE[int, item], lambda item: (1, item)),
    "dict": (lambda item: DICT[int, DICT[str, item]], lambda item: {1: {"a": item}}),
    "dict of pairs": (lambda item: DICT[frozenset[int], item], lambda item: {frozenset([1]): item}),
}


@pytest.mark.parametrize("place", PLACES)
def test_changed_object_keeps_the_field_at_a_place_with_a_name(place: str) -> None:
    annotation, hold = PLACES[place]
    releases = Releases(annotation)
    assert releases.after(hold(releases.item(1)), lambda _, item: hold(item(2))) == hold(releases.item(2))


def test_field_in_a_union_without_tags_is_kept() -> None:
    old, new = (make_dataclass("Item", fields) for fields in ([("a", int)], [("a", int), ("b", int)]))
    old_state, new_state = (make_dataclass("State", [("part", list[int] | item | str)]) for item in (old, new))
    unknown = find_unknown_fields(state_codec(old_state), state_codec(new_state).encode(new_state(new(1, 2))))
    assert unknown is not None
    assert state_codec(new_state).decode(unknown.add_to(state_codec(old_state).encode(old_state(old(3))))).part == new(3, 2)


def test_times_and_refs_in_the_field_stay_the_same() -> None:
    releases = Releases(lambda item: TUPLE[item, dict[ActorRef[int], int]])
    note, refs = [datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")), FakeRef("a"), b"a"], {FakeRef("b"): 1}
    found, _ = releases.after((releases.item(1, note), refs), lambda _, item: (item(2), refs))
    assert repr(found.note) == repr(note)


@pytest.mark.parametrize(
    ("change", "notes"),
    [
        (lambda items, item: [*items, item(4)], ["a", "b", "c", None]),
        (lambda items, item: [item(4), *items], [None, "a", "b", "c"]),
        (lambda items, item: [*items, item(1)], ["a", "b", "c", None]),
        (lambda items, item: items[::-1], ["c", "b", "a"]),
        (lambda items, item: items[1:], ["b", "c"]),
        (lambda items, item: [], []),
    ],
    ids=["append", "insert", "append an equal one", "reverse", "remove", "clear"],
)
def test_unchanged_items_of_a_list_keep_their_fields(change: Change, notes: list[str | None]) -> None:
    releases = Releases(lambda item: SEQUENCE[item], with_default)
    items = [releases.item(1, "a"), releases.item(2, "b"), releases.item(3, "c")]
    assert [each.note for each in releases.after(items, change)] == notes


def test_items_of_a_set_keep_their_fields() -> None:
    releases = Releases(lambda item: SET[item], with_default)
    items = {releases.item(size, str(size)) for size in range(9)}
    assert releases.after(items, lambda old, item: old | {item(9)}) == items | {releases.item(9, None)}


def test_object_that_moves_takes_its_field_along() -> None:
    releases = Releases(lambda item: TUPLE[DICT[str, item], LIST[item]])
    assert releases.after(({"a": releases.item(1)}, []), lambda old, _: ({}, [old[0]["a"]])) == ({}, [releases.item(1)])


@pytest.mark.parametrize(
    "change",
    [
        lambda named, items, item: (named, [item(9), *items[1:]]),
        lambda named, items, item: (named, items[:2]),
        lambda named, items, item: ({"a": named["b"], "b": named["a"]}, items),
        lambda named, items, item: ({"a": named["a"], "c": item(9)}, items),
        lambda named, items, item: (named | {"a": item(9)}, [*items, named["a"]]),
        lambda named, items, item: (named | {"a": items[0]}, items[1:]),
    ],
    ids=["changed item", "one of two equal items", "swap", "other key and content", "moved and replaced", "moved onto"],
)
def test_change_is_refused_if_the_owner_of_a_field_is_not_clear(change: Callable[[Any, Any, Any], Any]) -> None:
    releases = Releases(lambda item: TUPLE[DICT[str, item], LIST[item]])
    named = {"a": releases.item(1, "a"), "b": releases.item(2, "b")}
    items = [releases.item(3, "c"), releases.item(4, "d"), releases.item(4, "e")]
    with pytest.raises(EncodeError, match=r"Item has the field 'note'.*removed_fields=\['note'\]"):
        releases.after((named, items), lambda old, item: change(old[0], old[1], item))


@given(st.lists(st.integers(0, 4), max_size=5), st.data())
def test_no_item_that_stays_in_a_list_loses_its_field_or_gets_that_of_another_size(sizes: list[int], data: Any) -> None:
    chosen = data.draw(st.permutations(range(len(sizes))))[: data.draw(st.integers(0, 5))]
    items = [LISTS.item(size, [size, number]) for number, size in enumerate(sizes)]
    try:
        found = LISTS.after(items, lambda old, _: [old[number] for number in chosen])
    except EncodeError:
        assert len(set(sizes)) < len(sizes)
    else:
        assert sorted(each.note for each in found) == sorted([sizes[number], number] for number in chosen)
        assert all(each.note[0] == each.size for each in found)


LISTS = Releases(lambda item: LIST[item])


def test_new_field_of_this_release_does_not_count_as_a_change_of_an_item() -> None:
    def renamed(name: str, fields: Fields) -> Any:
        return with_default(name, fields if len(fields) > 1 else [*fields, ("remark", Any)])

    releases = Releases(lambda item: LIST[item], renamed)
    assert releases.after([releases.item(1)], lambda old, item: [*old, item(2)])[0] == releases.item(1)


def test_field_stays_out_of_the_fields_set_of_a_model() -> None:
    def model(name: str, fields: Fields) -> Any:
        definitions: dict[str, Any] = {field: (kind, 0) for field, kind in fields}
        return pydantic.create_model(name, **definitions)

    releases = Releases(lambda item: item, model)
    assert releases.after(releases.new_item(), lambda _, item: item(size=2)).model_fields_set == {"size"}


def test_removed_field_is_deleted_also_in_a_changed_item() -> None:
    def define(name: str, fields: Fields) -> Any:
        return message("unknown.Item", removed_fields=["note"])(make_dataclass(name, fields))

    releases = Releases(lambda item: LIST[item], define)
    assert b"note" not in releases.stored_after([releases.item(1)], lambda _, item: [item(2)])


def test_field_that_an_upcaster_has_converted_is_not_kept() -> None:
    old = message("unknown.Price")(make_dataclass("Price", [("euros", int)]))
    stored = state_codec(old).encode(old(1))
    upcasters = [lambda fields: {"cents": fields["euros"] * 100}]
    new = message("unknown.Price", upcasters=upcasters)(make_dataclass("Price", [("cents", int)]))
    assert find_unknown_fields(state_codec(new), stored) is None


def test_removed_fields_must_be_a_list() -> None:
    with pytest.raises(UnsupportedTypeError, match="list of names"):
        message("unknown.Other", removed_fields="note")


@pytest.mark.long
@given(MESSAGES)
def test_state_of_the_same_release_has_no_unknown_fields(value: Any) -> None:
    codec = StateCodec(CODEC, write_ref, read_ref, foreign=True)
    assert find_unknown_fields(codec, codec.encode(value, check=False)) is None


def test_objects_with_equal_unknown_fields_may_swap_their_places() -> None:
    releases = Releases(lambda item: TUPLE[item, item])
    pair = releases.item(1), releases.item(2)
    assert releases.after(pair, lambda old, _: old[::-1]) == pair[::-1]


def test_unknown_items_of_an_array_are_not_moved_to_another_index() -> None:
    old, new = (msgspec.defstruct("Row", fields, array_like=True) for fields in ([("a", int, 0)], [("a", int), ("b", int)]))
    unknown = find_unknown_fields(state_codec(old), state_codec(new).encode(new(1, 2)))
    assert unknown is not None
    empty = msgspec.defstruct("Row", [], array_like=True)
    with pytest.raises(EncodeError):
        unknown.add_to(state_codec(empty).encode(empty()))


def test_field_is_kept_beside_a_value_that_a_hook_encodes() -> None:
    converter = cattrs.Converter()
    converter.register_unstructure_hook(complex, lambda number: [number.real, number.imag])
    converter.register_structure_hook(complex, lambda parts, _: complex(*parts))
    old, new = (make_dataclass("State", fields) for fields in ([("at", complex)], [("at", complex), ("note", str)]))
    old_codec, new_codec = (state_codec(cls, converter=converter) for cls in (old, new))
    unknown = find_unknown_fields(old_codec, new_codec.encode(new(1j, "kept")))
    assert unknown is not None
    assert new_codec.decode(unknown.add_to(old_codec.encode(old(2j)))) == new(2j, "kept")
