"""Releases of one class, and a program that stores it in each place. As a script, it runs a node."""

import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Any, TypeAlias

import anyio
import pydantic

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    Every,
    Queue,
    SnapshotEvery,
    Workflow,
    job,
    message,
    step,
)

OFTEN = Every(seconds=0.25)

RESULTS = {"step", "call", "child"}
RUNS = {"job", "queued", "run", "message", "unread", *RESULTS}
PLACES = {*RUNS, "schedule", "tell", "timer"}


def order_class(release: str) -> Any:
    """Define the class again. It replaces that of the previous release, as after a reload."""
    options: dict[str, Any] = {
        "renamed": {"upcasters": [lambda old: {"quantity": old["count"]}]},
        "grams": {"upcasters": [lambda old: {"count": old["count"] * 1000}]},
        "removed": {"removed_fields": ["only"]},
    }
    cls: Any
    if release in ("lax", "strict"):
        cls = pydantic.create_model("Order", count=(int, pydantic.Field(le=10 if release == "strict" else 100)))
    else:
        fields: list[Any] = [("quantity" if release == "renamed" else "count", int, field(default=1))]
        cls = make_dataclass("Order", fields + [("only", int | None, field(default=None))] * (release == "added"))
    cls.__module__ = __name__
    return message("releases:Order", **options.get(release, {}))(cls)


def fields_of(order: object) -> dict[str, Any]:
    return {name: getattr(order, name) for name in ("count", "quantity", "only") if hasattr(order, name)}


@dataclass
class Book:
    reply_to: ActorRef[dict[str, Any]]


class ClosedDepot(Entity[None], name="Depot", num_shards=1):
    """Has no methods, so that its tells stay in the store."""


class Shop:
    """The program in one release. It calls ``see`` with each place at which an order arrives, and with its fields."""

    def __init__(self, release: str, see: Callable[[str, dict[str, int]], object]) -> None:  # noqa: C901 - many small classes
        self.order = order_class(release)
        Order: TypeAlias = self.order  # type: ignore[name-defined]  # it differs by release

        class Desk(Entity[Order | None], num_shards=1):
            async def keep(self, order: Order) -> None:
                self.state = order
                self.ctx.emit(order)

            async def read(self) -> Order | None:
                return self.state

            async def fields(self) -> dict[str, int | None]:
                return fields_of(self.state)

            async def plan(self, order: Order) -> None:
                self.ctx.schedule("timer", OFTEN, self.take, "timer", order)
                self.ctx.tell(self.ctx.entity(Depot, "a").take, "tell", order)

            async def take(self, place: str, order: Order) -> None:
                see(place, fields_of(order))

        class Depot(Desk):
            pass

        @job(queue=Queue(limit=10))
        async def ship(place: str, order: Order) -> None:
            see(place, fields_of(order))

        class Child(Workflow[None, Order]):
            async def run(self, _: None) -> Order:
                return await self.ctx.entity(Desk, "state").read()

        class Flow(Workflow[Order | None, None]):
            @step
            async def fetch(self) -> Order:
                return await self.ctx.entity(Desk, "state").read()

            @step
            async def inspect(self, order: Order | None) -> None:
                pass

            async def run(self, order: Order | None) -> None:
                place = self.ctx.id
                sources: dict[str, Callable[[], Any]] = {
                    "step": self.fetch,
                    "call": self.ctx.entity(Desk, "state").read,
                    "child": lambda: self.ctx.child(Child),
                    "message": lambda: self.ctx.receive(Order),
                }
                order = await sources[place]() if place in sources else order
                await self.inspect(order)
                await self.ctx.receive(str)
                see(place, fields_of(order or await self.ctx.receive(Order)))

        class Queued(Flow, queue=Queue(limit=10)):
            pass

        @job
        async def restock(order: Order) -> None:
            see("schedule", fields_of(order))

        self.applied_events = 0
        self.desk: Any = Desk
        self._depot: Any = Depot
        self.restock: Any = restock
        self.runs: dict[str, Any] = {**dict.fromkeys(sorted(RUNS), Flow), "job": ship, "queued": Queued}
        self._served: list[Any] = [Desk, ship, restock, Child, Flow, Queued]

    def serve(self, system: ClusteredActorSystem, *, takes_tells: bool = False) -> None:
        system.serve(self._depot if takes_tells else ClosedDepot)
        for each in self._served:
            system.serve(each)

    async def ask_ledger(self, system: ClusteredActorSystem, *orders: object) -> dict[str, Any]:
        """Start an actor whose snapshot is its last order. Return the fields that it has recovered, and add ``orders``."""

        def on_command(ctx: ActorContext[Book], state: Any, book: Book) -> Behavior[Book]:
            book.reply_to.tell(fields_of(state))
            return Behaviors.persisted(orders) if orders else Behaviors.same()

        def on_event(state: Any, order: Any) -> Any:
            self.applied_events += 1
            return order

        ledger = Behaviors.event_sourced(
            initial_state=None,
            on_command=on_command,
            on_event=on_event,
            entity_id="ledger",
            snapshot_policy=SnapshotEvery(1),
        )
        return await system.ask(system.spawn(ledger), Book)

    async def fill(self, system: ClusteredActorSystem | ClusterClient, fields: dict[str, int]) -> None:
        order = self.order(**fields)
        await system.entity(self.desk, "state").keep(order)
        await system.entity(self.desk, "timer").plan(order)
        await system.schedules.set("restock", self.restock, Every(days=300), argument=self.restock.arguments(order))
        arguments = {"job": self.runs["job"].arguments("job", order), "queued": order, "run": order}
        for place, cls in self.runs.items():
            is_queued = place in ("job", "queued")
            if is_queued:
                await system.queues.pause(cls)
            handle = system.workflow(cls, place)
            await handle.start(arguments.get(place), reuse_id=True)
            if place in ("message", "unread"):
                await handle.send(order)
            while not is_queued and (await handle.info()).waits_for != ("receive str",):  # noqa: ASYNC110 - it has no event
                await anyio.sleep(0.01)

    async def proceed(self, system: ClusteredActorSystem | ClusterClient) -> dict[str, str]:
        """Let all runs continue, and return the reasons of those that pause, by place."""
        handles = {place: system.workflow(cls, place) for place, cls in self.runs.items()}
        for place, handle in handles.items():
            if place != "job":
                await handle.send("go")
            if place in ("job", "queued"):
                await system.queues.resume(self.runs[place])
        handles["schedule"] = system.workflow(self.restock, await system.schedules.trigger("restock"))
        reasons = {}
        for place, handle in handles.items():
            while (info := await handle.info()).status not in ("completed", "paused"):  # noqa: ASYNC110 - it has no event
                await anyio.sleep(0.01)
            if info.status == "paused":
                reasons[place] = info.reason
        return reasons


async def main(release: str, store: str) -> None:
    """Run a node until its input ends."""
    log = logging.getLogger("shop")
    async with ClusteredActorSystem("shop", store=store) as system:
        Shop(release, lambda place, fields: log.warning("%s got %s", place, fields)).serve(system)
        log.warning("serving")
        await anyio.to_thread.run_sync(sys.stdin.read)


if __name__ == "__main__":
    logging.basicConfig()
    anyio.run(main, sys.argv[1], sys.argv[2])
