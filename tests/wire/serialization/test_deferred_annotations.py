"""Deferred annotations, with names that only type checkers import."""

# mypy: disable-error-code="used-before-def"

from dataclasses import dataclass, field
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, NotRequired, TypedDict

import attrs
import msgspec
import pydantic
import pytest

from casty_trio import ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Workflow
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.message_types import factory_message_types, handler_message_types
from casty_trio.errors import UnsupportedTypeError
from casty_trio.stores import MemoryStore
from tests.wire.serialization.generated_messages import round_trip
from tests.wire.serialization.stored import reloaded

if TYPE_CHECKING:
    from decimal import Context

    from casty_trio import ActorContext


class Base:
    rounding: Context


@dataclass(frozen=True)
class Tree(Base):
    default: ClassVar[Context | None] = None
    children: list[Tree]
    leaf: Leaf | None = None


class Undecorated(Tree):
    other: Context


@dataclass
class Open:
    anything: Any
    entry: Entry
    total: int = field(init=False, default=0)


class Entry(TypedDict):
    leaf: Leaf
    more: NotRequired[Entry]


@attrs.frozen
class Attrs:
    row: Row


class Row(NamedTuple):
    struct: Struct


class Struct(msgspec.Struct):
    leaf: Leaf


class Model(pydantic.BaseModel):
    leaf: Leaf
    _rounding: Context | None = None


@dataclass(frozen=True)
class Leaf:
    number: int


@dataclass
class Unresolvable:
    rounding: list[Context]


@pytest.mark.parametrize(
    "value",
    [
        Tree([Tree([], Leaf(1))]),
        Open((1,), {"leaf": Leaf(1), "more": {"leaf": Leaf(2)}}),
        Attrs(Row(Struct(Leaf(1)))),
        Model(leaf=Leaf(1)),
    ],
)
def test_fields_may_name_classes_that_are_defined_later(value: Any) -> None:
    assert round_trip(Codec(), value) == reloaded(value) == value


def test_local_class_may_contain_itself() -> None:
    @dataclass
    class Chain:
        rest: Chain | Leaf

    assert reloaded(Chain(Chain(Leaf(1)))) == Chain(Chain(Leaf(1)))


def test_field_of_a_type_for_checkers_is_refused_with_advice() -> None:
    with pytest.raises(UnsupportedTypeError, match=r"Unresolvable.*Context.*TYPE_CHECKING"):
        Codec([Unresolvable])
    with pytest.raises(UnsupportedTypeError, match="Undecorated cannot be sent"):
        Codec([Undecorated])


def test_message_types_are_found_beside_types_for_checkers() -> None:
    @dataclass
    class Local:
        pass

    def factory(entity_id: str, rounding: Context | None = None) -> Behavior[Leaf | Local]:
        raise NotImplementedError

    class Handler:
        def __call__(self, ctx: ActorContext[Local], message: Local, rounding: Context | None = None) -> None: ...

    def unresolvable(ctx: object, message: Context | Leaf) -> None: ...

    for each in (factory, partial(factory, rounding=None), wraps(factory)(lambda name: factory(name))):
        assert factory_message_types(each) == (Leaf, Local)
    for handler in (Handler(), Handler().__call__, partial(Handler(), rounding=None)):
        assert handler_message_types(handler) == (Local,)
    assert handler_message_types(unresolvable) == ()


async def test_durable_handler_may_have_a_context_for_checkers() -> None:
    def on_command(ctx: ActorContext[ActorRef[object]], state: Leaf | Tree, reply_to: ActorRef[object]) -> Leaf | Tree:
        reply_to.tell(state)
        return Tree([])

    store, states = MemoryStore(), list[object]()
    for _ in range(2):
        async with ActorSystem(store=store) as system:
            behavior = Behaviors.durable_state(initial_state=Leaf(0), on_command=on_command, entity_id="a")
            states.append(await system.ask(system.spawn(behavior), lambda reply_to: reply_to))
    assert states == [Leaf(0), Tree([])]


async def test_filter_of_a_receive_may_name_a_field_beside_types_for_checkers() -> None:
    class Forest(Workflow[None, Tree]):
        async def run(self, _: None) -> Tree:
            return await self.ctx.receive(Tree, where={"children": []})

    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Forest)
        handle = system.workflow(Forest, "a")
        await handle.start()
        await handle.send(Tree([], Leaf(1)))
        assert await handle.result() == Tree([], Leaf(1))
