"""What a program sees of a shared value: its name, its changes, and its content without the items that it cannot use."""

import pytest
import trio

from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._base.interfaces.shared_data import Entry, Kind, SharedData, ValueName
from casty_trio._durable.shared_data.views import ItemReader, View
from casty_trio.errors import DecodeError
from tests.durable.shared_data.programs import on_one_node


def view_of_strings(kind: Kind) -> View:
    """Return a view that can use all payloads but ``b"number"``."""
    name = ValueName("x", "", kind, (str,))
    return View.create(
        kind, ItemReader(name, lambda payload: 1 if payload == b"number" else payload.decode(), lambda *_: None)
    )


def test_removal_of_an_ignored_item_leaves_a_set_as_it_is() -> None:
    view = view_of_strings("set")
    view.apply({(1, 1): Entry("x", "", "set", b"a"), (1, 2): Entry("x", "", "set", b"number")})
    view.apply({}, [(1, 2)])
    assert view.value == {"a"}


def test_register_has_the_latest_content_that_the_program_can_use() -> None:
    view = view_of_strings("register")
    view.apply({(1, 1): Entry("x", "", "register", b"a", time=1), (2, 1): Entry("x", "", "register", b"number", time=2)})
    assert view.value == "a"


@pytest.mark.parametrize(("error", "is_known"), [(UnknownTypeNameError("Item"), False), (DecodeError("malformed"), True)])
def test_class_of_an_item_counts_as_known_once_it_fails_for_another_reason(error: DecodeError, is_known: bool) -> None:
    errors = iter([UnknownTypeNameError("Item"), error])

    def decode(_payload: bytes) -> object:
        raise next(errors)

    reader = ItemReader(ValueName("x", "", "set"), decode, lambda *_: None)
    reader.read(b"item")
    assert reader.knows_more_classes() is is_known


def test_iteration_over_changes_ends_with_its_block() -> None:
    async def scenario(data: SharedData) -> None:
        async with data.flag("x").changes() as values:
            assert await anext(values) is False
        with trio.fail_after(1):
            assert [value async for value in values] == []

    on_one_node(scenario)


def test_repr_of_a_value_has_its_key_and_its_field() -> None:
    async def scenario(data: SharedData) -> None:
        flag = data.flag("x")
        assert repr(flag) == f"<{type(flag).__name__} 'x'>"
        assert repr(data.map("m").flag("a")) == f"<{type(flag).__name__} 'm'['a']>"

    on_one_node(scenario)
