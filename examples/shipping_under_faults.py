"""Customers order from a warehouse, while simulated machines crash, pause and lose their connections.

The warehouse has an entity for each customer, which counts the shipped orders. Customers repeat an order until it is
confirmed. Five simulations with random faults check that every order is shipped once. Further ones find the bug of a
careless warehouse, which ships repeated orders again.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

import trio

from casty_trio import ClusteredActorSystem, Entity
from casty_trio.errors import AskError, NodeDownedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate

PORT = 25_520
NODES = ("node-1", "node-2", "node-3")


class Shipments(Entity[int], num_shards=10):
    """Ships the orders of one customer. The state is their number."""

    def __init__(self, *, careful: bool) -> None:
        self._careful = careful

    async def ship(self, number: int) -> int:
        """Ship an order, and return the number of shipped orders. The first order has the number 1."""
        if number > self.state or not self._careful:
            self.state += 1
        return self.state


@dataclass(frozen=True)
class Confirmation:
    """The number of a customer's orders, and the number of deliveries. They must be equal."""

    ordered: int
    shipped: int


async def order_items(system: ClusteredActorSystem, customer: str, confirmations: list[Confirmation]) -> None:
    """Order one item after the other, and repeat each order until it is confirmed."""
    shipments = system.entity(Shipments, customer, call_timeout=1.0)
    for number in count(1):
        shipped = 0
        while not shipped:
            try:
                shipped = await shipments.ship(number)
            except AskError:
                await trio.sleep(0.5)
        confirmations.append(Confirmation(number, shipped))
        await trio.sleep(0.5)


async def inject_fault(sim: Simulation) -> None:
    """Crash a node, pause it, delay what it sends, or cut its connections to another one. The seed decides."""
    rng = sim.rng("faults")
    name, other = rng.sample(NODES, 2)
    host = sim.host(name)
    match rng.choice(["crash", "pause", "delay", "cut"]):
        case "crash":
            host.crash()
        case "pause":
            host.pause()
            await trio.sleep(rng.uniform(1, 4))
            host.resume()
        case "delay":  # orders still arrive, but their confirmations come too late
            sim.network.set_conditions(Conditions(stalled=True), one_way=(name, other))
            await trio.sleep(rng.uniform(2, 4))
            sim.network.set_conditions(Conditions(), one_way=(name, other))
        case "cut":
            sim.network.cut(name, other)


async def scenario(sim: Simulation, *, careful: bool) -> list[Confirmation]:
    """Run three nodes, each with a customer, through four faults."""
    confirmations: list[Confirmation] = []
    store = MemoryStore()  # in production, a database server that all nodes use

    async def node(env: SimulatedEnv, name: str) -> None:
        with suppress(NodeDownedError):  # the others may remove a node that they cannot reach
            async with ClusteredActorSystem("shop", name, PORT, name, env=env, store=store, insecure=True) as system:
                system.serve(Shipments, careful=careful)
                await order_items(system, f"customer {system.address.uid}", confirmations)

    async def keep_running(name: str) -> None:
        while True:
            await sim.host(name).run(node)
            await trio.sleep(2)

    async with trio.open_nursery() as nursery:
        for name in NODES:
            nursery.start_soon(keep_running, name)
        for _ in range(4):
            await trio.sleep(5)
            await inject_fault(sim)
        await trio.sleep(10)  # the cluster recovers, and confirms the repeated orders
        nursery.cancel_scope.cancel()
    return confirmations


def ships_once(seed: int, *, careful: bool) -> bool:
    confirmations = simulate(partial(scenario, careful=careful), seed).value
    assert confirmations, "a run without orders would prove nothing"
    return all(each.shipped == each.ordered for each in confirmations)


def main() -> None:
    logging.disable(logging.ERROR)  # unreachable nodes are expected, and so are commits that a crash interrupts
    print("the careful warehouse ships each order once:", all(ships_once(seed, careful=True) for seed in range(5)))
    print("the careless warehouse ships each order once:", all(ships_once(seed, careful=False) for seed in range(100)))


if __name__ == "__main__":
    main()
