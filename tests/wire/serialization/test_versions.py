"""Changes of a message class that old and new nodes accept from each other, as compatible-changes.md promises."""

from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import Any

import msgspec
import pytest

from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._wire.serialization.types.encoding_errors import name_of
from casty_trio._wire.serialization.types.type_names import message, wire_name
from casty_trio.errors import DecodeError
from tests.wire.serialization.class_versions import unnamed_version, version


class Size(Enum):
    SMALL = 1


class MoreSizes(Enum):
    SMALL = 1
    LARGE = 2


def renamed(*fields: Any) -> type[Any]:
    """One version of a struct whose fields have other names on the wire."""
    return message("shop.Customer")(msgspec.defstruct("Customer", fields, rename="camel", frozen=True))


def transfer(value: object, target: type) -> Any:
    """A message as a node with another version of its class decodes it."""
    sender, receiver = Codec(), Codec()
    sender.register(type(value))
    receiver.register(target)
    name, body = sender.encode(value, lambda _: pytest.fail("there is no ref"))
    return receiver.decode(name, body, lambda *_: pytest.fail("there is no ref"))


def state_codec(warn: Callable[[str], None] = pytest.fail) -> StateCodec:
    return StateCodec(Codec(), lambda _: None, lambda *_: pytest.fail("there is no ref"), warn=warn)


OLD = version(item=str)
WITH_DEFAULT = version(count=(int, 1), item=(str, ""))
WITHOUT_DEFAULT = version(item=str, count=int)
WIDER = version(item=str | int)
INNER, OPTIONAL = version("shop.Box", part=OLD), version("shop.Box", part=OLD | None)
SIZED, MORE_SIZED = version(size=Size), version(size=MoreSizes)
RENAMED, RENAMED_WITH_ANY = renamed(("first_name", str, "")), renamed(("first_name", str, ""), ("extra", Any, None))


@pytest.mark.parametrize(
    ("value", "received"),
    [
        (OLD("tea"), WITH_DEFAULT(1, "tea")),
        (WITH_DEFAULT(2, "tea"), OLD("tea")),
        (WITHOUT_DEFAULT("tea", 2), OLD("tea")),
        (OLD("tea"), WIDER("tea")),
        (WIDER("tea"), OLD("tea")),
        (INNER(OLD("tea")), OPTIONAL(OLD("tea"))),
        (OPTIONAL(OLD("tea")), INNER(OLD("tea"))),
        (SIZED(Size.SMALL), MORE_SIZED(MoreSizes.SMALL)),
        (RENAMED("Ann"), RENAMED_WITH_ANY("Ann")),
        (RENAMED_WITH_ANY("Ann"), RENAMED("Ann")),
    ],
    ids=[
        *("field with default added", "field with default removed", "field removed", "type widened", "type narrowed"),
        *("None added", "None removed", "enum member added", "Any added next to renamed", "Any removed next to renamed"),
    ],
)
def test_compatible_change_is_accepted(value: object, received: object) -> None:
    assert transfer(value, type(received)) == received


@pytest.mark.parametrize(
    ("value", "target"),
    [(OLD("tea"), WITHOUT_DEFAULT), (WIDER(3), OLD), (MORE_SIZED(MoreSizes.LARGE), SIZED)],
    ids=["field without default added", "type narrowed", "enum member removed"],
)
def test_incompatible_change_is_refused(value: object, target: type) -> None:
    with pytest.raises(DecodeError):
        transfer(value, target)


def test_stored_field_with_a_changed_type_is_refused_with_the_remedy() -> None:
    writer, reader = state_codec(), state_codec()
    writer.declare(WIDER)
    reader.declare(OLD)
    with pytest.raises(DecodeError, match=r"item.*add an upcaster: see docs/how-to/change-stored-classes\.md"):
        reader.decode(writer.encode(WIDER(3)))


@pytest.mark.parametrize(
    ("sizes", "stored"),
    [
        (Enum("Sizes", {"SMALL": 1, "LARGE": 2}), 1),
        (Enum("Sizes", {"SMALL": "S", "LARGE": "L"}), "S"),
        (Enum("Sizes", {"SMALL": 1, "LARGE": "L"}), "SMALL"),
    ],
    ids=["ints", "strings", "others"],
)
def test_enum_member_is_stored_by_value_if_all_values_are_ints_or_all_are_strings(sizes: Any, stored: int | str) -> None:
    codec, sized = Codec(), version(size=sizes)
    codec.register(sized)
    _, body = codec.encode(sized(sizes.SMALL), lambda _: pytest.fail("there is no ref"))
    assert msgspec.msgpack.decode(body) == {"size": stored}


def test_class_that_moves_can_keep_its_old_name() -> None:
    before = make_dataclass("Before", [("item", str)], frozen=True)
    moved = version(wire_name(before), item=str)
    assert transfer(before("tea"), moved) == moved("tea")
    assert transfer(moved("tea"), before) == before("tea")


def test_renamed_struct_can_keep_its_old_tag() -> None:
    before = msgspec.defstruct("TaggedBefore", [("item", str)], tag=True)
    after = message(wire_name(before))(msgspec.defstruct("TaggedAfter", [("item", str)], tag="TaggedBefore"))
    assert transfer(before("tea"), after) == after("tea")
    assert transfer(after("tea"), before) == before("tea")


def test_upcaster_can_name_the_class_in_a_union_whose_class_gets_a_field_of_any_type() -> None:
    """As docs/reference/compatible-changes.md shows it."""
    card, wider_card = version("shop:Card", number=str), version("shop:Card", number=str, about=(Any, None))
    old, new = version("test.Bill", how=card | str), unnamed_version(how=wider_card | str)
    stored = [state_codec().encode(old(how)) for how in (card("123"), "cash")]

    def add_name(fields: dict[str, Any]) -> dict[str, Any]:
        how = fields["how"]
        return {**fields, "how": ["str" if isinstance(how, str) else "shop:Card", how]}

    message("test.Bill", upcasters=[add_name])(new)
    codec = state_codec()
    codec.declare(new)
    assert [codec.decode(each) for each in stored] == [new(wider_card("123")), new("cash")]


def test_upcaster_can_name_the_class_in_a_field_that_allows_a_second_class() -> None:
    """As docs/reference/compatible-changes.md shows it."""
    card, invoice = version("shop:Card", number=str), version("shop:Invoice", address=str)
    old = version("test.Payment", how=card)
    stored = state_codec().encode(old(card("123")))
    wider = unnamed_version(how=card | invoice)
    message("test.Payment", upcasters=[lambda fields: {**fields, "how": ["shop:Card", fields["how"]]}])(wider)
    codec = state_codec()
    codec.declare(wider)
    assert codec.decode(stored) == wider(card("123"))


def test_upcaster_can_convert_a_class_inside_the_stored_class() -> None:
    """As docs/how-to/change-stored-classes.md shows it."""
    old, new = version("test.Item", euros=int), version("test.Item", cents=(int, 0))
    stored = state_codec().encode(version("test.Basket", item=old)(old(3)))

    def item_in_cents(fields: dict[str, Any]) -> dict[str, Any]:
        return {**fields, "item": {"cents": fields["item"]["euros"] * 100}}

    basket = message("test.Basket", upcasters=[item_in_cents])(version("test.NewBasket", item=new))
    codec = state_codec()
    codec.declare(basket)
    assert codec.decode(stored) == basket(new(300))


def test_error_of_a_failing_upcaster_names_its_versions() -> None:
    stored = state_codec().encode(version("test.Order", item=str)("tea"))
    message("test.Order", upcasters=[lambda fields: {"count": fields["number"]}])(version("test.Newer", count=int))
    with pytest.raises(DecodeError, match=r"test\.Order: the upcaster from version 1 to 2 failed with KeyError: 'number'$"):
        state_codec().decode(stored)


def test_error_of_an_upcaster_without_a_return_says_what_to_do() -> None:
    stored = state_codec().encode(version("test.Bag", item=str)("tea"))
    message("test.Bag", upcasters=[lambda fields: fields.clear()])(version("test.NewBag", item=str))
    with pytest.raises(DecodeError, match=r"test\.Bag: the upcaster from version 1 to 2 returned None: return the fields"):
        state_codec().decode(stored)


def test_class_that_is_defined_again_has_only_its_own_upcasters() -> None:
    def define(*upcasters: Any, **fields: type) -> type[Any]:
        return message("test.Purse", upcasters=upcasters)(version("test.Purse", **fields))

    define(lambda fields: {"cents": fields["euros"] * 100}, cents=int)
    stored = state_codec().encode(define(euros=int)(7))
    new = define(lambda fields: {"cents": fields["euros"] * 100}, cents=int)
    assert state_codec().decode(stored) == new(700)


def test_running_system_stores_its_class_in_the_previous_version_after_the_class_was_defined_again() -> None:
    old, running = version("test.Wallet", euros=int), state_codec()
    running.declare(old)
    new = message("test.Wallet", upcasters=[lambda fields: {"cents": fields["euros"] * 100}])(version("test.New", cents=int))
    assert state_codec().decode(running.encode(old(7))) == new(700)


class Event:
    """A base class without fields."""


@message("test.Price", upcasters=[dict])
@dataclass(frozen=True)
class Price:
    cents: int


@dataclass(frozen=True)
class Priced(Event):
    price: Price


@pytest.mark.parametrize("stored", [Priced, tuple[Priced, ...], dict[str, Priced], Event], ids=repr)
def test_upcasters_of_a_class_inside_stored_values_cause_one_warning(stored: Any) -> None:
    warnings = list[str]()
    codec = state_codec(warnings.append)
    codec.declare(stored)
    codec.declare(stored, int)
    [warning] = warnings
    assert f"{name_of(Price)} has upcasters, which are not called" in warning


def test_upcasters_of_a_class_that_is_also_stored_by_itself_cause_no_warning() -> None:
    state_codec().declare(Priced, Price)


def test_stored_values_that_cannot_be_read_are_compared_by_their_bytes() -> None:
    assert state_codec().comparable(b"unreadable") == b"unreadable"
