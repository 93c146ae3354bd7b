"""W13: versions, unknown fields and validation of stored values."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import GenericAlias
from typing import Any

import pydantic
import pytest

from casty_trio import Entity, Queue, Workflow, job, message, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.releases.shop import order_class

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass
class Gift:
    count: int


def echo_job(annotation: Any) -> Any:
    @job(queue=Queue(limit=1))
    async def echo(value: annotation) -> annotation:
        return value

    return echo


async def store_with_job(annotation: Any, value: object) -> Any:
    echo = echo_job(annotation)
    async with TestSystem() as system:
        system.serve(echo)
        await system.queues.pause(echo)
        await system.workflow(echo, "a").start(echo.arguments(value))
    return system.store


async def finish_job(store: Any, annotation: Any) -> Any:
    echo = echo_job(annotation)
    async with TestSystem(store=store) as system:
        system.serve(echo)
        await system.queues.resume(echo)
        try:
            return await system.workflow(echo, "a").result()
        except WorkflowPausedError as error:
            return str(error)


SHAPES: dict[str, Callable[[Any, Any], tuple[Any, object]]] = {
    "list": lambda cls, order: (GenericAlias(list, cls | None), [order, None]),
    "dict": lambda cls, order: (GenericAlias(dict, (str, GenericAlias(tuple, (int, cls)))), {"a": (1, order)}),
    "union": lambda cls, order: (GenericAlias(Sequence, cls | Gift), [order, Gift(3)]),
    "untagged": lambda cls, order: (GenericAlias(list, cls | str), [order, "a"]),
    "any": lambda cls, order: (Any, {"a": [order, 1]}),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_waiting_argument_is_upcast_once_in_any_container(shape: str) -> None:
    """W13"""
    old = order_class("first")
    store = await store_with_job(*SHAPES[shape](old, old(12)))
    new = order_class("grams")
    annotation, expected = SHAPES[shape](new, new(12_000))
    assert await finish_job(store, annotation) == expected


@pytest.mark.parametrize(
    ("sender", "node", "fields", "outcome"),
    [
        ("lax", "strict", {"count": 12}, "Order.count is not valid"),
        ("added", "first", {"count": 12, "only": None}, "Order(count=12)"),
        ("added", "first", {"count": 12, "only": 5}, "has the field 'only'"),
    ],
)
async def test_job_of_another_release_runs_only_if_its_argument_is_understood(
    actor_failures: ActorFailures, sender: str, node: str, fields: dict[str, object], outcome: str
) -> None:
    """W13"""
    actor_failures.allow(WorkflowPausedError)
    cls = order_class(sender)
    store = await store_with_job(cls, cls(**fields))
    assert outcome in str(await finish_job(store, order_class(node)))


async def test_notes_of_an_argument_are_not_shown() -> None:
    cls = order_class("grams")
    async with TestSystem(store=await store_with_job(cls, cls(12))) as system:
        assert (await system.workflow(echo_job(cls), "a").info()).argument == {"value": {"count": 12}}


def cart_class(order: Any) -> Any:
    class Cart(Entity[list[order]]):
        async def add(self, item: order) -> list[order]:
            self.state.append(item)
            return self.state

    return Cart


async def test_items_of_a_state_are_upcast_once() -> None:
    store = None
    items: list[Any] = []
    for release in ("first", "grams", "grams"):
        order = order_class(release)
        async with TestSystem(store=store) as system:
            system.serve(cart := cart_class(order))
            items = await system.entity(cart, "a").add(order(2))
        store = system.store
    assert [each.count for each in items] == [2000, 2, 2]


@pytest.mark.parametrize("is_job", [True, False])
async def test_retry_does_not_validate_its_argument_again(is_job: bool) -> None:
    attempts: list[object] = []

    class Hold(pydantic.BaseModel):
        @pydantic.model_validator(mode="after")
        def has_not_expired(self) -> Any:
            assert not attempts
            return self

    async def book(hold: Hold) -> int:
        attempts.append(hold)
        if len(attempts) == 1:
            raise ConnectionError
        return len(attempts)

    class Booking(Workflow[Hold, int]):
        @step
        async def book(self, hold: Hold) -> int:
            return await book(hold)

        async def run(self, hold: Hold) -> int:
            return await self.book(hold)

    cls: Any = job(book) if is_job else Booking
    async with TestSystem() as system:
        system.serve(cls)
        await system.workflow(cls, "a").start(cls.arguments(Hold()) if is_job else Hold())
        await system.restart_entities()
        assert await system.workflow(cls, "a").result() == 2


@long_on_asyncio
@pytest.mark.parametrize(("kind", "outcome"), [(str, "plan='gold'"), (int, "Profile.plan does not allow the extra value")])
async def test_new_field_takes_the_extra_value_of_its_name(actor_failures: ActorFailures, kind: type, outcome: str) -> None:
    def profile(**fields: Any) -> Any:
        return message("releases:Profile")(pydantic.create_model("Profile", __config__={"extra": "allow"}, **fields))

    actor_failures.allow(WorkflowPausedError)
    old = profile()
    store = await store_with_job(old, old(plan="gold"))
    assert outcome in str(await finish_job(store, profile(plan=(kind, kind()))))


@dataclass
class Payment:
    pass


@message("releases:Card", upcasters=[lambda old: {"cents": old["cents"] * 100}])
@dataclass
class Card(Payment):
    cents: int


@dataclass
class Bill:
    payment: Payment


@long_on_asyncio
@pytest.mark.parametrize(
    ("annotation", "value"),
    [(Payment, Card(5)), (Payment | None, Card(5)), (list[Payment], [Payment(), Card(5)]), (Bill, Bill(Card(5)))],
    ids=["alone", "optional", "list", "field"],
)
async def test_step_takes_the_subclasses_of_an_empty_data_class(annotation: Any, value: object) -> None:
    class Pay(Workflow[None, bool]):
        @step
        async def echo(self, payment: annotation) -> annotation:
            return payment

        async def run(self, _: None) -> bool:
            return bool(await self.echo(value) == value)

    async with TestSystem() as system:
        system.serve(Pay)
        await system.workflow(Pay, "a").start()
        assert await system.workflow(Pay, "a").result()


@pytest.mark.parametrize(("value", "annotation"), [(Card(5), Payment), (Bill(Card(5)), Bill)], ids=["alone", "field"])
async def test_upcasters_of_a_subclass_cause_a_warning_only_inside_another_class(
    value: object, annotation: Any, caplog: pytest.LogCaptureFixture
) -> None:
    await store_with_job(annotation, value)
    assert ("Card has upcasters, which are not called" in caplog.text) == (annotation is Bill)
