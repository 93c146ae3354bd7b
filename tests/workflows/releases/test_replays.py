"""W13: each safe change of a class, by each thing that a waiting workflow has done with such a value, on real stores."""

from collections.abc import Callable
from dataclasses import field, make_dataclass
from typing import Any, TypeAlias

import anyio
import pydantic
import pytest

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Workflow, job, message, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import TestSystem
from tests.workflows.releases.test_places import server as server, store as store

USES = ("step", "call", "child", "start", "job", "send", "result", "error", "state")
LARGE = 10_000  # the journal has only a hash of such arguments, which no upcaster can convert
SAME_VALUES = ("added", "stricter", "moved")


def plain_class(module: str, name: str, *fields: Any) -> Any:
    cls = make_dataclass(name, [("note", str), *fields])
    cls.__module__ = module
    return cls


def define(*fields: Any, **options: Any) -> Any:
    return message("replays:Order", **options)(plain_class(__name__, "Order", *fields))


def model(limit: int) -> Any:
    return message("replays:Order")(pydantic.create_model("Order", note=(str, ...), count=(int, pydantic.Field(le=limit))))


def rename(old: dict[str, Any]) -> dict[str, Any]:
    return {"note": old["note"], "quantity": old["count"]}


COUNT = ("count", int)
CHANGES: dict[str, tuple[Callable[[], Any], Callable[[], Any]]] = {
    "added": (lambda: define(COUNT), lambda: define(COUNT, ("tip", float, field(default=0)))),
    "removed": (lambda: define(COUNT), lambda: define(removed_fields=["count"])),
    "renamed": (lambda: define(COUNT), lambda: define(("quantity", int), upcasters=[rename])),
    "converted": (
        lambda: define(COUNT),
        lambda: define(COUNT, upcasters=[lambda old: {**old, "count": old["count"] * 1000}]),
    ),
    "stricter": (lambda: model(100), lambda: model(10)),
    "moved": (
        lambda: plain_class("earlier", "Order", COUNT),
        lambda: message("earlier:Order")(plain_class(__name__, "Purchase", COUNT)),
    ),
}


def serve(system: ClusteredActorSystem, order_class: Any) -> Any:  # noqa: C901 - many small classes
    """Serve one release. Its workflow uses an order once, waits for a message, and then uses it again."""
    Order: TypeAlias = order_class

    @message("replays:Refusal")
    class RefusalError(ApplicationError):
        order: Order

    class Desk(Entity[Order | None], num_shards=1):
        async def keep(self, order: Order) -> Order:
            self.state = order
            return order

        async def read(self) -> Order | None:
            return self.state

        async def refuse(self) -> None:
            error = RefusalError()
            error.order = self.state
            raise error

    @job
    async def ship(order: Order) -> None: ...

    class Echo(Workflow[Order, Order]):
        async def run(self, order: Order) -> Order:
            return order

    class Inbox(Workflow[None, None]):
        async def run(self, _: None) -> None:
            while True:
                await self.ctx.receive(order_class)

    class Flow(Workflow[Order, Order]):
        @step
        async def echo(self, order: Order) -> Order:
            return order

        async def run(self, order: Order) -> Order:
            order = await self._use(order)
            await self.ctx.receive(str)
            return await self.echo(await self.ctx.entity(Desk, self.ctx.id).keep(order))

        async def _use(self, order: Order) -> Order:
            ctx = self.ctx
            desk = ctx.entity(Desk, ctx.id)
            match ctx.id:
                case "step":
                    return await self.echo(order)
                case "call":
                    return await desk.keep(order)
                case "child":
                    return await ctx.child(Echo, order)
                case "start":
                    await ctx.workflow(Echo, "started").start(order)
                case "job":
                    await ctx.job(ship).start(order)
                case "send":
                    await ctx.workflow(Inbox, "inbox").start()
                    await ctx.workflow(Inbox, "inbox").send(order)
                case "result":
                    await ctx.workflow(Echo, "awaited").start(order)
                    return await ctx.workflow(Echo, "awaited").result()
                case "error":
                    await desk.keep(order)
                    try:
                        await desk.refuse()
                    except RefusalError as error:
                        return error.order
                case _:
                    await desk.keep(order)
                    return await desk.read()
            return order

    for each in (Desk, ship, Echo, Inbox, Flow):
        system.serve(each)
    return Flow


async def wait_for_message(system: ClusteredActorSystem, flow: Any, use: str) -> None:
    while (info := await system.workflow(flow, use).info()).waits_for != ("receive str",):
        assert info.status != "paused", info.reason
        await anyio.sleep(0.02)


@pytest.mark.parametrize(("change", "size"), [*((each, 1) for each in CHANGES), *((each, LARGE) for each in SAME_VALUES)])
def test_workflow_continues_after_a_safe_change(change: str, size: int, store: str) -> None:
    """W13, W15."""

    async def before(order_class: Any) -> None:
        async with ClusteredActorSystem("shop", store=store) as system:
            flow = serve(system, order_class)
            for use in USES:
                await system.workflow(flow, use).start(order_class(note="x" * size, count=12))
            for use in USES:
                await wait_for_message(system, flow, use)

    async def after(order_class: Any) -> dict[str, object]:
        seen: dict[str, object] = {}
        async with ClusteredActorSystem("shop", store=store) as system:
            flow = serve(system, order_class)
            for use in USES:
                await system.workflow(flow, use).send("go")
            for use in USES:
                try:
                    order = await system.workflow(flow, use).result()
                    seen[use] = getattr(order, "count", getattr(order, "quantity", None))
                except WorkflowPausedError as error:
                    seen[use] = str(error)
        return seen

    old, new = CHANGES[change]
    anyio.run(before, old(), backend="trio")
    expected = {"removed": None, "converted": 12_000}.get(change, 12)
    assert anyio.run(after, new(), backend="trio") == dict.fromkeys(USES, expected)


@pytest.mark.anyio
@pytest.mark.parametrize("use", ["start", "send"])
async def test_changed_default_of_an_object_that_run_builds_does_not_pause_it(use: str) -> None:
    """W15."""

    def serve_release(system: TestSystem, default: int) -> Any:
        order_class = define(("count", int, field(default=default)))
        Order: TypeAlias = order_class  # type: ignore[valid-type] # it differs by release

        class Target(Workflow[Order | None, None]):
            async def run(self, order: Order | None) -> None:
                await self.ctx.receive(str)

        class Flow(Workflow[None, str]):
            async def run(self, _: None) -> str:
                target = self.ctx.workflow(Target, "a")
                await target.start(order_class("x") if use == "start" else None)
                await target.send(order_class("x") if use == "send" else 0)
                return await self.ctx.receive(str)

        system.serve(Target)
        system.serve(Flow)
        return system.workflow(Flow, "a")

    async with TestSystem() as old:
        await serve_release(old, 1).start()
        await old.settle()
    async with TestSystem(store=old.store) as new:
        flow = serve_release(new, 2)
        await flow.send("go")
        assert await flow.result() == "go"
