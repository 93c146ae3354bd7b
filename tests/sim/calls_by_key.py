"""Setup for R3 and R4: nodes and a client call services by their keys, while nodes fail and instances are replaced.

Some instances are slow, some load for a while, and some are stopped in the middle of a handler, with a backlog.

`nox -s faults -- services` runs it.
"""

import itertools
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final

import trio

from casty_trio import (
    Actor,
    ActorContext,
    ActorRef,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    ServiceKey,
    idempotent,
    reentrant,
)
from casty_trio._actors.asks.retries import was_not_handled
from casty_trio.errors import AskError, ConnectError, NodeDownedError, SystemClosedError
from casty_trio.testing._simulation import NodeProgram, SimulatedEnv
from tests.helpers.fault_plans.faults import Crash, CutAtByte, Isolate, Kill, Leave, Pause, Restart, Stall
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.sim.accounts import PORT
from tests.sim.memberships import system_of
from tests.sim.methods import Access

SWARM: Final = Swarm(
    kinds=(Crash, Kill, Pause, CutAtByte, Stall, Isolate, Leave, Restart),
    chance=0.7,
    nodes=(3, 4),
    length=(30.0, 40.0),
    calm=25.0,
    max_duration=12.0,
)

TIMEOUT: Final = 15.0
"""Seconds for which a call waits. That is long enough for the removal of a crashed node, after which an ask goes on."""

WENT_ON: Final = "asks that went on to another instance"
RAN_WITHOUT_REPLY: Final = "calls that ran, and failed"
RAN_AGAIN: Final = "marked calls that ran again"


@dataclass(frozen=True)
class Order:
    number: int
    reply_to: ActorRef[int]


class Till(Actor):
    def __init__(self, calls: CallsByKey, seconds: float, loads: float) -> None:
        self._calls = calls
        self._seconds = seconds
        self._loads = loads

    async def on_start(self) -> None:
        await trio.sleep(self._loads)

    async def charge(self, number: int) -> int:
        await self._calls.handle(number, self._seconds)
        return number

    @idempotent
    async def price(self, number: int) -> int:
        return await self.charge(number)

    @reentrant(limit=1)
    async def refund(self, number: int) -> int:
        return await self.charge(number)

    @reentrant
    async def receipt(self, number: int) -> AsyncIterator[int]:
        await self._calls.handle(number, self._seconds)
        yield number


TILL: Final[ServiceKey[Call[Till]]] = ServiceKey("till")
ORDERS: Final[ServiceKey[Order]] = ServiceKey("orders")


class CallsByKey(Invariant):
    """Only marked calls run twice. A caller gets its own reply, and an error that means "not handled" is true."""

    name = "R3 at most once"

    def __init__(self, bench: Bench) -> None:
        self._rng = bench.sim.rng("calls by key")
        self._numbers = itertools.count(1)
        self._handled: set[int] = set()
        self._repeatable: set[int] = set()
        self._failed: dict[int, Exception] = {}
        self._figures = Counter[str]()

    async def handle(self, number: int, seconds: float) -> None:
        if number in self._handled:
            self._figures[RAN_AGAIN] += 1
            if number not in self._repeatable:
                self.fail(f"message {number} is handled twice")
        self._handled.add(number)
        await trio.sleep(self._rng.choice((0.0, 0.0, seconds)))

    async def offer(self, system: ClusteredActorSystem) -> None:
        """Run an instance of each service. Until the faults end, stop both now and then, and start new ones."""

        async def take_order(ctx: ActorContext[Order], order: Order) -> None:
            await self.handle(order.number, 0.3)
            order.reply_to.tell(order.number)

        while True:
            behavior = Behaviors.of(Till, self, self._rng.choice((0.3, 0.3, 3.0)), self._rng.choice((0.0, 0.0, 4.0)))
            if self._rng.random() < 0.3:
                behavior = Behaviors.pool(behavior, 2)
            till = system.spawn(Behaviors.discoverable(behavior, key=TILL))
            orders = system.spawn(Behaviors.discoverable(Behaviors.receive(take_order), key=ORDERS))
            await trio.sleep(self._rng.uniform(2.0, 20.0))
            if self.observer.healed_at < inf:
                return
            await system.stop(till, grace=self._rng.choice((0.0, 5.0)))
            await system.stop(orders)
            await trio.sleep(self._rng.choice((0.0, 3.0)))

    async def load(self, access: Access) -> None:
        async with trio.open_nursery() as nursery:
            while self.observer.healed_at == inf:
                nursery.start_soon(self._send_one, access, next(self._numbers))
                await trio.sleep(self._rng.expovariate(5.0))

    async def _send_one(self, access: Access, number: int) -> None:
        till = access.proxy(Till, TILL, call_timeout=TIMEOUT)
        kind = self._rng.choice(("asks", "asks", "calls", "marked calls", "tells", "streams"))
        self._figures[kind] += 1
        try:
            if kind == "tells":
                return access.tell(self._rng.choice((till.charge, till.price, till.refund)), number)
            if kind == "streams":
                async with access.stream(till.receipt, number) as items:
                    reply = await anext(items)
            elif kind == "marked calls":
                self._repeatable.add(number)
                reply = await till.price(number)
            elif kind == "calls":
                reply = await self._rng.choice((till.charge, till.refund))(number)
            else:
                reply = await self._ask(access, number)
        except (AskError, SystemClosedError) as error:
            self._failed[number] = error
        else:
            if reply != number:
                self.fail(f"message {number} has got the reply to {reply}")

    async def _ask(self, access: Access, number: int) -> int:
        attempts = itertools.count(1)

        def create_order(reply_to: ActorRef[int]) -> Order:
            self._figures[WENT_ON] += next(attempts) == 2
            return Order(number, reply_to)

        return await access.ask(access.service_ref(ORDERS), create_order, timeout=TIMEOUT)

    async def at_rest(self) -> None:
        for life in self.observer.living():
            try:
                await self._ask(system_of(life), next(self._numbers))
            except AskError as error:
                self.fail(f"the service does not reply after the faults: {error!r}", life.node)

    def finish(self) -> None:
        for number in sorted(self._failed.keys() & self._handled):
            self._figures[RAN_WITHOUT_REPLY] += 1
            if was_not_handled(self._failed[number]):
                self.fail(f"message {number} was handled, but its caller has got {self._failed[number]!r}")

    def report(self) -> Mapping[str, float]:
        return self._figures


def calls_by_key(bench: Bench) -> NodeProgram:
    """Each node offers both services, and calls them. The first host also runs a client.

    Examples:
        >>> run_plan(calls_by_key, SWARM.plan(seed=7))
    """
    calls = bench.observer.add(CallsByKey(bench))
    bench.expected = (NodeDownedError,)
    addresses = [(name, PORT) for name in bench.names]
    link = bench.plan.knobs.link()

    async def run_client(env: SimulatedEnv) -> None:
        while bench.observer.healed_at == inf:
            with suppress(ConnectError):
                async with ClusterClient(addresses, "shop", env=env, settings=link, messages=[Order]) as client:
                    await calls.load(client)

    async def node(env: SimulatedEnv, name: str) -> None:
        system = ClusteredActorSystem("shop", name, PORT, name, seed_nodes=addresses, settings=link, insecure=True, env=env)
        async with system, trio.open_nursery() as nursery:
            bench.observer.attach(name, system)
            nursery.start_soon(calls.offer, system)
            nursery.start_soon(calls.load, system)
            if name == bench.names[0]:
                nursery.start_soon(run_client, env)
            await bench.told_to_leave(name)
            nursery.cancel_scope.cancel()

    return node
