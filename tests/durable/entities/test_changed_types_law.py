"""For any two annotations, a release reads the stored value as one of its new type, or ends at its start (W16)."""

import sys
from typing import Any, get_args

import pydantic
import pytest
import trio.testing
from hypothesis import example, given, settings, strategies as st

from casty_trio.errors import CastyError, UsageError
from casty_trio.stores import MemoryStore
from tests.durable.entities.releases import load, running
from tests.durable.entities.test_changed_types import in_field, store_with, whole

LEAVES = [
    *[("int", "7"), ("float", "1.5"), ("str", "'a'"), ("bytes", "b'a'"), ("UUID", "UUID(int=1)"), ("Literal['a']", "'a'")],
    *[("Any", "'a'"), ("Any", "['a']"), ("Color", "Color.RED"), ("Names", "['a']"), ("int | str", "'a'")],
    *[("Card", "Card(1)"), ("Card | str", "Card(1)"), ("Card | Voucher", "Card(1)"), ("str | list[str]", "'a'")],
    ("Headers", "{'accept': 'a'}"),
]
HOLDERS = [
    *[("list[%s]", "[%s]"), ("Sequence[%s]", "[%s]"), ("tuple[%s, ...]", "(%s,)"), ("tuple[%s, int]", "(%s, 1)")],
    *[("dict[str, %s]", "{'accept': %s}"), ("Mapping[str, %s]", "{'accept': %s}"), ("dict[int, %s]", "{1: %s}")],
    *[("Slot[%s]", "Slot(%s)"), ("%s | None", "%s")],
]

type Typed = tuple[str, str]


def wrapped(leaf: Typed, holders: list[Typed]) -> Typed:
    annotation, value = leaf
    for outer_annotation, outer_value in holders:
        annotation, value = outer_annotation % annotation, outer_value % value
    return annotation, value


@st.composite
def changes(draw: st.DrawFn) -> tuple[Typed, Typed]:
    """Two annotations, each with a value. They share their outer containers, as after a real change."""
    holders = st.lists(st.sampled_from(HOLDERS), max_size=1)
    shared = draw(holders)
    leaves = st.sampled_from(LEAVES)
    leaf = draw(leaves)
    return wrapped(leaf, draw(holders) + shared), wrapped(draw(st.just(leaf) | leaves), draw(holders) + shared)


def data_of(value: Any) -> Any:
    """The data in a value. Inside a class, a list may be read as a tuple, a string as a UUID, and a class as a dict."""
    if hasattr(value, "__dataclass_fields__"):
        return data_of(vars(value))
    if isinstance(value, dict):
        return {key: data_of(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [data_of(item) for item in value]
    return str(value) if hasattr(value, "urn") else getattr(value, "value", value)


async def loaded(store: MemoryStore, source: str) -> Any:
    module = load(source)
    async with running(store, module.Order) as system:
        await system.entity(module.Order, "0").get()
    return module.seen[0]


async def check_change(old: Typed, new: Typed, *, is_field: bool) -> None:
    release, value = (in_field, f"State({old[1]})") if is_field else (whole, old[1])
    store = await store_with(release(old[0]), value)
    stored = await loaded(store, release(old[0]))
    refusal = ""
    try:
        found = await loaded(store, release(new[0]))
    except UsageError as error:
        refusal = str(error)
    else:
        assert data_of(found) == data_of(stored)
        assert has_its_type(found)

    is_about_none = "None was stored" in refusal  # which other states may have
    is_text = isinstance(stored, str | bytes) and "Sequence" in new[0]  # only a list or tuple is stored as a sequence
    if refusal and not (is_about_none or is_text):
        assert not await is_read_without_the_check(release(old[0]), value, release(new[0]), stored), refusal


async def is_read_without_the_check(old: str, value: str, new: str, stored: Any) -> bool:
    store = await store_with(old, value)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("casty_trio._durable.engine.type_records.find_changes", lambda earlier, new: [])
        try:
            found = await loaded(store, new)
        except CastyError:
            return False
    return data_of(found) == data_of(stored) and has_its_type(found)


def has_its_type(state: Any) -> bool:
    """Whether pydantic, as an independent judge, accepts a state for the release that was loaded last."""
    [annotation] = get_args(sys.modules["deployed"].Order.__orig_bases__[0])
    try:
        pydantic.TypeAdapter(annotation).validate_python(state, strict=True)
    except pydantic.ValidationError:
        return False
    return True


@settings(derandomize=True)
@given(changes(), st.booleans())
@example((("dict[str, Any]", "{'accept': 'a'}"), ("dict[str, str | list[str]]", "")), True)
def test_changed_annotation_reads_an_equal_value_or_is_refused(change: tuple[Typed, Typed], is_field: bool) -> None:
    trio.run(lambda: check_change(*change, is_field=is_field), clock=trio.testing.MockClock(autojump_threshold=0))
