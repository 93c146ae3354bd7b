"""A container keeps its class or is refused with the remedy, and a subclass of `str` is a `str` (W10)."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import cattrs
import pydantic
import pytest

from casty_trio import Entity, Workflow, step
from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import CastyError, EncodeError, UnsupportedTypeError
from casty_trio.testing import TestSystem
from tests.wire.serialization.generated_messages import write_ref
from tests.wire.serialization.stored import reloaded
from tests.wire.serialization.test_exact_copies import hooks, store_in

T = TypeVar("T")
NOON = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


class Safe(str):
    __slots__ = ()

    def __str__(self) -> str:
        return self


class Stack(list[int]):
    pass


class Tags(set[int]):
    pass


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Box(Generic[T]):
    item: T


class Record(TypedDict, Generic[T]):
    item: T


def in_model(kind: Any, value: Any) -> tuple[Any, Any]:
    model = pydantic.create_model("Model", item=(kind, ...))
    return model, model.model_construct(item=value)


def of(generic: Any, *arguments: Any) -> Any:
    return generic[arguments]


PLACES: dict[str, Callable[[Any, Any], tuple[Any, Any]]] = {
    "field": lambda kind, value: (kind, value),
    "optional": lambda kind, value: (kind | None, value),
    "union": lambda kind, value: (kind | Box[int] | Point, value),
    "nested": lambda kind, value: (of(list, of(Mapping, str, kind)), [{}, {"a": value}]),
    "beside a time": lambda kind, value: (of(tuple, kind, datetime), (value, NOON)),
    "generic": lambda kind, value: (of(Box, kind), Box(value)),
    "typed dict": lambda kind, value: (of(Record, kind), {"item": value}),
    "model": in_model,
    "any": lambda kind, value: (Any, {"a": [value]}),
}
CONTAINERS: list[tuple[Any, Any]] = [
    (dict[str, int], Counter("a")),
    (dict[str, int], defaultdict[str, int](int)),
    (dict[str, Any], OrderedDict(a=1)),
    (list[int], deque([1], maxlen=2)),
    (list[Any], deque([1])),
    (list[int], Stack([1])),
    (set[int], Tags({1})),
]


@pytest.mark.parametrize("place", PLACES)
def test_container_that_would_lose_its_class_is_refused_with_the_remedy(place: str) -> None:
    for kind, value in CONTAINERS:
        annotation, part = PLACES[place](kind, value)
        message = make_dataclass("Message", [("part", annotation)])
        with pytest.raises(EncodeError, match=f"{type(value).__name__}.*use a plain {kind.__name__}"):
            Codec().encode(message(part), write_ref)


@pytest.mark.parametrize(("kind", "value"), CONTAINERS)
def test_container_is_refused_as_a_whole_state_and_as_an_annotation(kind: Any, value: object) -> None:
    with pytest.raises(EncodeError, match=f"use a plain {kind.__name__}"):
        reloaded(value, kind)
    with pytest.raises(UnsupportedTypeError, match=f"use a plain {kind.__name__}"):
        Codec([type(value)])


def test_named_tuple_is_refused_in_the_place_of_a_plain_one() -> None:
    with pytest.raises(EncodeError, match=r"State\.part contains a .*Point, which would arrive as a tuple"):
        store_in(list[tuple[int, int]], [Point(1, 2)], None, Point)


def test_container_with_hooks_keeps_its_class() -> None:
    assert store_in(Counter[str], Counter("aa"), hooks(Counter[str], dict, Counter)).total() == 2


def test_container_that_the_annotation_names_gets_only_the_missing_advice() -> None:
    annotation = defaultdict[str, int]
    with pytest.raises(UnsupportedTypeError, match="to keep the class, pass converter="):
        store_in(annotation, annotation(int), None)

    converter = hooks(annotation, dict, lambda plain: annotation(int, plain))
    assert store_in(annotation, annotation(int, a=1), converter)["missing"] == 0


def test_container_that_its_owner_creates_again_is_accepted() -> None:
    @dataclass
    class Restored:
        votes: dict[str, int]

        def __post_init__(self) -> None:
            self.votes = Counter(self.votes)

    assert reloaded(Restored({"a": 2})).votes.total() == 2


@pytest.mark.parametrize("place", PLACES)
def test_subclass_of_str_is_accepted_as_a_value_and_as_a_key(place: str) -> None:
    for annotation, part in PLACES[place](str, Safe("a")), PLACES[place](dict[str, int], {Safe("a"): 1}):
        assert store_in(annotation, part, None) == part


def test_subclass_of_str_comes_back_as_a_str_unless_it_has_hooks() -> None:
    assert type(reloaded(Safe("a"), str)) is str
    converter = cattrs.Converter()
    converter.register_unstructure_hook(Safe, lambda text: str.__str__(text))
    converter.register_structure_hook(Safe, lambda plain, _: Safe(plain))
    assert type(store_in(Any, Safe("a"), converter, Safe)) is Safe


@dataclass
class Tally:
    votes: dict[str, int] = field(default_factory=Counter[str])


class Poll(Entity[Tally]):
    async def size(self) -> int:
        return len(self.state.votes)


class Clerk(Entity[int]):
    async def count(self, votes: dict[str, int]) -> dict[str, int]:
        return Counter(votes)


class Report(Workflow[dict[str, int], str]):
    async def run(self, votes: dict[str, int]) -> str:
        return Safe(await self.render(Safe(min(votes))))

    @step
    async def render(self, title: str) -> str:
        return Safe(title)


async def test_counter_is_refused_as_a_default_an_argument_and_a_result() -> None:
    async with TestSystem() as system:
        system.serve(Clerk)
        system.serve(Report)
        with pytest.raises(CastyError, match=r"Tally\.votes contains a collections\.Counter"):
            system.serve(Poll)
        with pytest.raises(CastyError, match=r"wrong argument.*Counter"):
            await system.entity(Clerk, "a").count(Counter("a"))
        with pytest.raises(CastyError, match="Counter"):
            await system.entity(Clerk, "a").count({})
        with pytest.raises(CastyError, match="Counter"):
            await system.workflow(Report, "a").start(Counter("a"))


async def test_subclass_of_str_passes_through_a_workflow_and_its_step() -> None:
    async with TestSystem() as system:
        system.serve(Report)
        await system.workflow(Report, "a").start({Safe("tea"): 1})
        assert await system.workflow(Report, "a").result() == "tea"


class Census(Workflow[str, int]):
    async def run(self, letters: str) -> int:
        return len(await self.count(letters))

    @step
    async def count(self, letters: str) -> dict[str, int]:
        return Counter(letters)


async def test_counter_is_refused_as_the_result_of_a_step() -> None:
    async with TestSystem() as system:
        system.serve(Census)
        await system.workflow(Census, "a").start("tea")
        with pytest.raises(CastyError, match=r"Counter.*use a plain dict"):
            await system.workflow(Census, "a").result()
