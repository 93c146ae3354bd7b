"""Each feature that reads annotations also understands them as strings, which the future import makes of them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import anyio
import attrs
import msgspec
import pydantic
import pytest

from casty_trio import Actor, ActorRef, ActorSystem, ApplicationError, Behaviors, Entity, Workflow, job, reentrant, step
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.fingerprints import fingerprint
from casty_trio.errors import CastyError, UnsupportedTypeError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.actors.test_polling_loops import run_loop
from tests.node.test_planned_stop_on_both_loops import warnings_in
from tests.wire.serialization.generated_messages import round_trip
from tests.wire.serialization.stored import reloaded

if TYPE_CHECKING:
    from fractions import Fraction

KEY = UUID(int=1)


@dataclass
class Tree:
    default: ClassVar[Fraction | None] = None
    children: list[Tree] = field(default_factory=list)
    entry: Entry | None = None


class Entry(TypedDict):
    key: UUID
    more: NotRequired[Entry]


@attrs.frozen
class Attrs:
    row: Row


class Row(NamedTuple):
    struct: Struct


class Struct(msgspec.Struct):
    item: Item


class Model(pydantic.BaseModel):
    item: Item


@dataclass(frozen=True)
class Item:
    key: UUID


@pytest.mark.parametrize(
    "value", [Tree([Tree()], {"key": KEY, "more": {"key": KEY}}), Attrs(Row(Struct(Item(KEY)))), Model(item=Item(KEY))]
)
def test_fields_are_sent_and_stored_with_their_types(value):
    assert round_trip(Codec(), value) == reloaded(value) == value


def test_fingerprint_is_that_of_the_class_without_strings():
    twin = dataclass(type("Item", (), {"__annotations__": {"key": UUID}, "__module__": __name__}))
    assert fingerprint(Codec().inspector, [Item]) == fingerprint(Codec().inspector, [twin])


class Till(Actor):
    opened: ClassVar[list[str]] = []

    async def take(self, amount: Annotated[int, msgspec.Meta(gt=0)]) -> int:
        return amount

    @reentrant
    async def items(self, key: UUID) -> AsyncIterator[Item]:
        yield Item(key)


async def test_method_of_a_sharded_actor_checks_its_constraint():
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Till))
        assert await system.proxy(Till, "a").take(5) == 5
        with pytest.raises(CastyError, match=">= 1"):
            await system.proxy(Till, "a").take(-5)


async def test_stream_has_the_type_of_its_items():
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Till))
        async with system.stream(system.proxy(Till, "a").items, KEY) as items:
            assert [each async for each in items] == [Item(KEY)]


class SoldOutError(ApplicationError):
    item: Item

    def __init__(self, item: Item) -> None:
        super().__init__("sold out")
        self.item = item


class Cart(Entity[Tree]):
    async def put(self, entry: Entry) -> Tree:
        self.state.children.append(Tree(entry=entry))
        return self.state

    async def buy(self, item: Item) -> None:
        raise SoldOutError(item)


async def test_entity_keeps_the_types_of_its_arguments_state_and_results():
    store = MemoryStore()
    for count in (1, 2):
        async with TestSystem(store=store) as system:
            system.serve(Cart)
            assert await system.entity(Cart, "a").put({"key": KEY}) == Tree([Tree(entry={"key": KEY})] * count)


async def test_application_error_keeps_the_types_of_its_attributes():
    async with TestSystem() as system:
        system.serve(Cart)
        with pytest.raises(SoldOutError) as caught:
            await system.entity(Cart, "a").buy(Item(KEY))
    assert caught.value.item == Item(KEY)


async def test_durable_handler_registers_the_classes_of_its_states():
    def on_command(ctx: object, state: Item | Tree, reply_to: ActorRef[object]) -> Item | Tree:
        reply_to.tell(state)
        return Tree()

    store = MemoryStore()
    for expected in (Item(KEY), Tree()):
        async with ActorSystem(store=store) as system:
            behavior = Behaviors.durable_state(initial_state=Item(KEY), on_command=on_command, entity_id="a")
            assert await system.ask(system.spawn(behavior), lambda reply_to: reply_to) == expected


@job
async def pack(key: UUID, *others: UUID) -> list[Item]:
    return [Item(each) for each in (key, *others)]


async def test_job_keeps_the_types_of_its_arguments_and_result():
    async with TestSystem() as system:
        system.serve(pack)
        handle = await system.job(pack).start(KEY, KEY)
        assert await handle.result() == [Item(KEY), Item(KEY)]


async def first_item() -> Item:
    return Item(KEY)


class Order(Workflow[UUID, list[Item]]):
    async def run(self, key: UUID) -> list[Item]:
        received = await self.ctx.receive(Item, where={"key": key})
        return [received, await self.pick(key), await self.ctx.step("first", first_item, replay_key=None)]

    @step
    async def pick(self, key: UUID) -> Item:
        return Item(key)


async def test_workflow_keeps_the_types_of_its_messages_and_steps():
    async with TestSystem() as system:
        system.serve(Order)
        handle = system.workflow(Order, "a")
        await handle.start(KEY)
        await handle.send(Item(KEY))
        assert await handle.result() == [Item(KEY)] * 3


class Scale(Entity[Tree]):
    async def weigh(self, share: Fraction) -> None: ...


@job
async def divide(share: Fraction) -> None: ...


@pytest.mark.parametrize("served", [Scale, divide])
async def test_stored_argument_of_a_type_for_checkers_is_refused_with_advice(served):
    async with TestSystem() as system:
        with pytest.raises(UnsupportedTypeError, match="TYPE_CHECKING"):
            system.serve(served)


class Source(Actor):
    async def poll(self) -> int:
        await anyio.sleep(0.1)
        return 1

    async def count(self) -> None:
        await self.poll()


@pytest.mark.parametrize(("method", "is_lost"), [("poll", False), ("count", True)])
async def test_last_call_of_a_loop_counts_as_lost_only_without_a_result(autojump_clock, caplog, method, is_lost):
    await run_loop(lambda source: getattr(source, method), Source)
    assert bool(warnings_in(caplog)) is is_lost
