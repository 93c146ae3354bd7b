"""A state or an event that would come back changed is refused (W10)."""

import datetime as dt
import math
import threading
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from typing import Any
from zoneinfo import ZoneInfo

import cattrs
import pydantic
import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio._wire.serialization.value_checks import check_copy
from casty_trio.errors import ActorFailedError, EncodeError
from casty_trio.stores import MemoryStore
from tests.wire.serialization.generated_messages import FakeRef
from tests.wire.serialization.stored import reloaded

SECRET = "hunter2"


class Customer:
    """Equal to all others with the same number."""

    def __init__(self, number: int, name: str = "") -> None:
        self.number, self.name = number, name

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Customer) and other.number == self.number

    def __hash__(self) -> int:
        return self.number

    @cached_property
    def initial(self) -> str:
        return self.name[:1]


class Node:
    """Equal only to itself. It contains itself, and a lock."""

    __slots__ = ("itself", "lock", "number")

    def __init__(self, number: int) -> None:
        self.number, self.itself, self.lock = number, self, threading.Lock()


@dataclass(frozen=True)
class Account:
    number: int
    name: str = field(default="", compare=False)


class Key(pydantic.BaseModel):
    text: pydantic.SecretStr


def hooks(cls: Any, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> cattrs.Converter:
    converter = cattrs.Converter()
    converter.register_unstructure_hook_func(lambda kind: kind == cls, write)
    converter.register_structure_hook_func(lambda kind: kind == cls, lambda plain, _: read(plain))
    return converter


def store_in(annotation: Any, value: object, converter: cattrs.Converter | None, *types: Any) -> Any:
    state = make_dataclass("State", [("part", annotation)])
    return reloaded(state(value), state, *types, converter=converter).part


LOSSY: list[tuple[Any, Any, Callable[[Any], Any], Callable[[Any], Any]]] = [
    (Customer, Customer(1, SECRET), lambda each: each.number, Customer),
    (Account, Account(1, SECRET), lambda each: each.number, Account),
    (Node, Node(300), lambda each: each.number % 256, Node),
    (Fraction, Fraction(1, 3), float, Fraction),
    (Decimal, Decimal("0.12345678901234567890"), float, lambda plain: Decimal(str(plain))),
    (dt.datetime, dt.datetime(2030, 1, 1, tzinfo=dt.UTC), lambda at: at.isoformat()[:19], dt.datetime.fromisoformat),
    (deque, deque([1], maxlen=5), list, deque),
    (Key, Key(text=pydantic.SecretStr(SECRET)), lambda key: key.model_dump(mode="json"), Key.model_validate),
]


@pytest.mark.parametrize(("cls", "value", "write", "read"), LOSSY, ids=[each[0].__name__ for each in LOSSY])
@pytest.mark.parametrize("place", ["field", "dict", "any"])
def test_hook_that_loses_data_leads_to_a_refusal(cls: Any, value: Any, write: Any, read: Any, place: str) -> None:
    """W10: the error names a field, and no value."""
    annotation, part = {"field": (cls, value), "dict": (dict[str, cls], {"a": value}), "any": (Any, [value])}[place]
    with pytest.raises(EncodeError, match=r"\.\w+ would not be the same after it is read again") as caught:
        store_in(annotation, part, hooks(cls, write, read), cls)
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_loss_in_an_item_of_a_set_is_found() -> None:
    with pytest.raises(EncodeError, match="would not be the same"):
        store_in(set[Customer], {Customer(1), Customer(2, "Bo")}, hooks(Customer, lambda each: each.number, Customer))


def test_exact_hooks_are_accepted() -> None:
    customer = Customer(1, "Ann")
    assert customer.initial == "A"
    converter = hooks(Customer, lambda each: [each.number, each.name], lambda plain: Customer(*plain))
    assert store_in(Customer, customer, converter).name == "Ann"
    assert store_in(Fraction, Fraction(1, 3), hooks(Fraction, str, Fraction)) == Fraction(1, 3)
    nodes = store_in(set[Node], set(map(Node, range(50))), hooks(Node, lambda each: each.number, Node))
    assert sorted(node.number for node in nodes) == list(range(50))


def test_values_that_are_not_equal_to_their_copies_are_accepted() -> None:
    twice = dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))  # the clocks go back
    number, decimal, at, keys = store_in(Any, [math.nan, Decimal("sNaN"), twice, {float("nan"): 1, 2: 3}], None)
    assert (math.isnan(number), decimal.is_snan(), at.timestamp(), keys[2]) == (True, True, twice.timestamp(), 3)


@pytest.mark.parametrize(
    ("annotation", "value"), [(float, 2**53 + 1), (set[int], [1, 1]), (list[int], {1}), (dt.date, "2030-01-01")]
)
def test_value_that_its_annotation_would_convert_is_refused(annotation: Any, value: Any) -> None:
    with pytest.raises(EncodeError, match=r"State\.part would not be the same"):
        store_in(annotation, value, None)


@dataclass
class Doubled:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 2


async def test_event_that_would_change_at_each_replay_is_not_confirmed() -> None:
    def on_command(ctx: ActorContext[ActorRef[str]], total: int, reply_to: ActorRef[str]) -> Behavior[ActorRef[str]]:
        return Behaviors.persisted([Doubled(1)], reply=lambda: reply_to.tell("stored"))

    def on_event(total: int, event: Doubled) -> int:
        return total + event.amount

    behavior = Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id="a")
    async with ActorSystem(store=MemoryStore()) as system:
        with pytest.raises(ActorFailedError, match=r"Doubled\.amount would not be the same"):
            await system.ask(system.spawn(behavior), lambda reply_to: reply_to)


def test_copy_of_a_ref_may_be_any_ref_but_nothing_else() -> None:
    check_copy([FakeRef("/a")], [FakeRef("/b")], trust_equality=False)
    with pytest.raises(EncodeError, match="would not be the same"):
        check_copy([FakeRef("/a")], ["/a"], trust_equality=False)


def test_sets_inside_keys_that_equal_only_themselves_are_compared() -> None:
    @dataclass(eq=False)
    class Key:
        tags: frozenset[str]

    check_copy({Key(frozenset("ab"))}, {Key(frozenset("ba"))}, trust_equality=False)
    with pytest.raises(EncodeError, match=r"Key\.tags would not be the same"):
        check_copy({Key(frozenset("ab"))}, {Key(frozenset("ac"))}, trust_equality=False)
