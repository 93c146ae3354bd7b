"""Customers order from a warehouse, while simulated machines crash, pause and lose their connections.

The warehouse has a durable entity for each customer, which counts the shipped orders. Customers repeat an order until it is
confirmed. The test bench checks with five plans of faults that every order is shipped once. It also finds the bug of a
careless warehouse, which ships repeated orders again, and shrinks the plan to the smallest one that shows this bug.
"""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import count

import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    AskError,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Env,
    MemoryStore,
    NodeDownedError,
)
from casty_trio.testing import (
    Bench,
    Invariant,
    InvariantError,
    NodeProgram,
    Plan,
    Swarm,
    _faults as faults,
    run_plan,
    shrink,
)

PORT = 25_520


@dataclass(frozen=True)
class Order:
    """An order of a customer; the first one has the number 1. The reply is the number of shipped orders."""

    number: int
    reply_to: ActorRef[int]


def warehouse(customer: str, *, careful: bool) -> Behavior[Order]:
    """Ships the orders of one customer. The state is their number."""

    def on_command(ctx: ActorContext[Order], shipped: int, order: Order) -> int:
        if order.number > shipped or not careful:
            shipped += 1
        order.reply_to.tell(shipped)
        return shipped

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


class ShippedOnce(Invariant):
    """The warehouse has shipped each confirmed order once."""

    name = "every order is shipped once"

    def confirmed(self, customer: str, ordered: int, shipped: int) -> None:
        if shipped != ordered:
            self.fail(f"{customer} has ordered {ordered} times, and got {shipped} deliveries")


async def order_items(system: ClusteredActorSystem, customer: str, invariant: ShippedOnce) -> None:
    """Order one item after the other, and repeat each order until it is confirmed."""
    orders: ActorRef[Order] = system.entity_ref("warehouse", customer)
    for number in count(1):
        shipped = 0
        while not shipped:
            try:
                shipped = await system.ask(orders, partial(Order, number), timeout=1.0)
            except AskError:
                await trio.sleep(0.5)
        invariant.confirmed(customer, number, shipped)
        await trio.sleep(0.5)


def setup(bench: Bench, *, careful: bool = True) -> NodeProgram:
    """Add the invariant to the bench, and return the program of each node."""
    invariant = bench.observer.add(ShippedOnce())
    bench.expected = (NodeDownedError,)  # the others may remove a node that they cannot reach
    seeds = [(name, PORT) for name in bench.names]
    store = MemoryStore()  # in production, a database server that all nodes use

    async def node(env: Env, name: str) -> None:
        async with ClusteredActorSystem(
            "shop", name, PORT, name, seed_nodes=seeds, env=env, store=store, insecure=True
        ) as system:
            bench.observer.attach(name, system)
            system.spawn(Behaviors.sharded(partial(warehouse, careful=careful), num_shards=10), "warehouse")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(order_items, system, f"customer {system.address.uid}", invariant)
                await bench.told_to_leave(name)
                nursery.cancel_scope.cancel()

    return node


careless = partial(setup, careful=False)

SWARM = Swarm(
    kinds=(faults.Crash, faults.Kill, faults.Pause, faults.Partition, faults.Stall, faults.CutAtByte, faults.Slow),
    nodes=(3, 3),
    length=(15.0, 20.0),
    calm=5.0,
    pace=(1.0, 3.0),
    max_duration=5.0,
)


def ships_twice(plan: Plan) -> bool:
    try:
        run_plan(careless, plan)
    except InvariantError as error:
        return error.invariant == ShippedOnce.name
    return False


def main() -> None:
    logging.disable(logging.WARNING)  # unreachable nodes are expected
    plans = [SWARM.plan(seed) for seed in range(5)]
    injected: Counter[str] = Counter()
    for plan in plans:
        injected.update(run_plan(setup, plan).faults)
    print(f"the careful warehouse: {len(plans)} plans, with {', '.join(sorted(set(injected) - {'Heal'}))}")

    found = next(plan for plan in map(SWARM.plan, range(100)) if ships_twice(plan))
    smallest = shrink(careless, found)
    print(f"the careless warehouse: the bug is found, and the smallest plan has {len(smallest.steps)} fault")


if __name__ == "__main__":
    main()
