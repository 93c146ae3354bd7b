"""Setup for entities with methods: three nodes and a client that call, follow and find the tills of `tests.sim.tills`.

    python -m tests.sim.swarm --program tests.sim.methods:methods --swarm tests.sim.methods:SWARM --seeds 0..300 --enough 100

The last host of a plan runs the client, so it has the same faults as the nodes. The runs are short and have many faults.
"""

import random
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final, NamedTuple

import trio

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.errors import AskError, ConnectError, EventsDeletedError, KeyReusedError
from casty_trio.testing import SimulatedEnv
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import FORMING, Plan, Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.sim.accounts import PORT
from tests.sim.method_invariants import Followers, Keys, Ledger, NestedCalls, Searches
from tests.sim.store_server import TROUBLES, StoreConnection, StoreFault, StoreServer
from tests.sim.tills import PHASES, TILLS, Book, Line, RefusedError, Stock, Till, ending_of

__all__ = ["SWARM", "methods"]

Access = ClusteredActorSystem | ClusterClient

FIRST_FAULT: Final = 2.0
"""The earliest time of a fault, in seconds."""

RECOVERY: Final = 50.0
"""Seconds after the calm in which all calls, tells, timers and events have to arrive."""

CLOSED: Final = TILLS[0]
"""The till that is deleted from time to time."""


@dataclass(frozen=True)
class MethodSwarm(Swarm):
    """Lets the faults start early, and adds faults of the store."""

    def plan(self, seed: int) -> Plan:
        plan, rng, shift = super().plan(seed), random.Random(f"{seed}:store faults"), FORMING - FIRST_FAULT
        length = round(plan.length - shift, 1)
        steps = [replace(step, at=round(step.at - shift, 2)) for step in plan.steps]
        for _ in range(rng.choice((0, 1, 2, 3))):
            callers = tuple(sorted(rng.sample(plan.names[:-1], rng.choice((1, 3)))))
            at, seconds = round(rng.uniform(FIRST_FAULT, length), 2), round(rng.uniform(0.5, self.max_duration), 2)
            steps.append(StoreFault(at, callers, rng.choice(TROUBLES), seconds, rng.choice((1.0, 0.5, 0.2))))
        return replace(plan, length=length, steps=tuple(sorted(steps, key=lambda step: step.at)))


KINDS: Final = (
    *(faults.Crash, faults.Kill, faults.Restart, faults.Leave, faults.Pause),
    *(faults.Partition, faults.Isolate, faults.OneWay, faults.CutAtByte),
)

SWARM: Final = MethodSwarm(KINDS, nodes=(4, 4), length=(24.0, 30.0), calm=2.0, pace=(1.5, 5.0), max_duration=14.0)


class Request(NamedTuple):
    """A call of a till. If it has a key, its label is the key."""

    till: str
    label: str
    has_key: bool
    is_note: bool = False


class Traffic(Invariant):
    """The calls, followers and searches of all hosts. In the end, it waits until all of them are complete."""

    name = "E1 to E4 everything arrives"

    def __init__(self, bench: Bench, server: StoreServer, rate: float) -> None:
        observer = bench.observer
        self.runs = Counter[tuple[str, str]]()
        self._bench, self._server, self._rate = bench, server, rate
        self._ledger = observer.add(Ledger(server))
        self._nested, self._keys = observer.add(NestedCalls(self._ledger)), observer.add(Keys())
        self._followers, self._searches = observer.add(Followers(self._ledger)), observer.add(Searches(self._ledger))
        self._ledger.stored_twice = self._stored_twice
        self._rng = bench.sim.rng("calls")
        self._requests: dict[str, Request] = {}
        self._repeats: list[Request] = []  # any host sends them again
        self._retried: set[int] = set()
        server.on_change = lambda caller: self._ledger.on_store_changed()

    def method_started(self, kind: str, entity_id: str, state: Book) -> None:
        self._ledger.method_started(kind, entity_id, state)

    def took(self, label: str, reply: object) -> None:
        self._nested.took(label, reply)

    def _stored_twice(self, kind: str, label: str) -> None:
        has_key = label in self._requests and self._requests[label].has_key
        (self._nested if kind == "Stock" else self._keys if has_key else self._ledger).fail(f"{label!r} is stored twice")

    @asynccontextmanager
    async def on(self, access: Access, host: str) -> AsyncGenerator[None]:
        """Generate load on a node or client while the block is active."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._call_regularly, access, host, nursery)
            nursery.start_soon(
                self._follow, access, host, TILLS[(self._bench.names.index(host) + self._bench.plan.seed) % 4]
            )
            yield
            nursery.cancel_scope.cancel()

    async def _call_regularly(self, access: Access, host: str, nursery: trio.Nursery) -> None:
        while True:
            await trio.sleep(self._rng.expovariate(self._rate))
            if self._repeats:
                nursery.start_soon(self._call, access, host, self._repeats.pop(0))
            if self.observer.healed_at == inf:
                for request in self._new_notes() if self._rng.random() < 0.25 else [self._new_request()]:
                    nursery.start_soon(self._call, access, host, request)

    def _new_notes(self) -> list[Request]:
        """Calls that arrive together. Their till is never deleted, because `Ledger` cannot see that in a shared commit."""
        till, first = self._rng.choice([each for each in TILLS if each != CLOSED]), 1 + len(self._requests)
        labels = [f"sale {first + self._bench.plan.seed + place}" for place in range(5)]
        self._requests |= {label: Request(till, label, self._rng.random() < 0.6, is_note=True) for label in labels}
        return [self._requests[label] for label in labels]

    def _new_request(self) -> Request:
        number, closes = 1 + len(self._requests) + self._bench.plan.seed, self._rng.random() < 0.06
        till, label = (CLOSED, f"close {number}") if closes else (self._rng.choice(TILLS), f"sale {number}")
        request = self._requests[label] = Request(till, label, self._rng.random() < 0.6)
        return request

    async def _call(self, access: Access, host: str, request: Request) -> None:
        label, has_reply = request.label, False
        till = access.entity(Till, request.till, call_timeout=6.0, idempotency_key=label if request.has_key else None)
        method = till.close if label.startswith("close") else till.note if request.is_note else till.record
        try:
            if label in self._keys.replies and self._rng.random() < 0.2:
                with suppress(KeyReusedError):
                    await method("sale 0")
                    self._keys.fail(f"the key {label!r} is accepted with other arguments", host)
            reply: object
            try:
                reply = result = await method(label)
                self._ledger.returned(host, label, result)
            except RefusedError as error:
                reply = error.args
            has_reply = True
            if request.has_key:
                self._keys.got_reply(host, label, reply)
        except KeyReusedError:
            self._keys.fail(f"the key {label!r} is refused with the same arguments", host)
        except AskError as error:
            self.observer.note(host, f"{label}: {error!r}")
        finally:  # also after a crash
            if request.has_key and (self._rng.random() < 0.4 or (not has_reply and self._needs_reply(request))):
                self._repeats.append(request)
        if has_reply and self._rng.random() < 0.5:
            await self._find(access, host)

    def _needs_reply(self, request: Request) -> bool:
        always_fails = request.label.startswith("sale") and ending_of(request.label) == "fails"
        return request.has_key and not always_fails and request.label not in self._keys.replies

    async def _find(self, access: Access, host: str) -> None:
        started, phase = self._ledger.commits, self._rng.randrange(PHASES)
        with suppress(AskError):
            self._searches.found(host, started, phase, [each async for each in access.find(Till, phase=phase)])

    async def _follow(self, access: Access, host: str, till: str) -> None:
        while True:
            after = self._followers.position(host, till)
            try:
                async for number, line in access.follow(access.entity(Till, till), Line, after=after):
                    self._followers.received(host, till, number, line)
            except EventsDeletedError:
                self._followers.missed(host, till)

    async def at_rest(self) -> None:
        with trio.move_on_after(RECOVERY):
            while any(self._unfinished()):
                await self._retry_set_aside()
                await trio.sleep(0.5)
        for problem in self._unfinished():
            self.fail(problem)

    async def _retry_set_aside(self) -> None:
        """Do what an operator would do. During faults, the nested calls of a tell may have timed out five times."""
        for message in await self._server.set_aside(0, 100):
            if message.position not in self._retried:
                self._retried.add(message.position)
                await self._server.resolve(message.position, retry=True)

    def _unfinished(self) -> Iterator[str]:
        yield from self._ledger.unfinished()
        yield from self._followers.unfinished()
        yield from (f"{request} has no reply" for request in self._requests.values() if self._needs_reply(request))

    def report(self) -> Mapping[str, float]:
        return {"calls": len(self._requests), "runs": self.runs.total(), "store failures": self._server.failures}


def methods(bench: Bench, *, rate: float = 0.5) -> NodeProgram:
    """Setup of the simulated runs. Each host makes ``rate`` new calls per second.

    Examples:
        >>> run_plan(methods, SWARM.plan(seed=7))
    """
    server = StoreServer(bench)
    traffic = bench.observer.add(Traffic(bench, server, rate))

    def serve(system: ClusteredActorSystem, host: str) -> None:
        system.serve(Till, traffic)
        system.serve(Stock, traffic)

    return nodes_and_client(bench, server, serve, traffic.on)


def nodes_and_client(
    bench: Bench,
    server: StoreServer,
    serve: Callable[[ClusteredActorSystem, str], None],
    load: Callable[[Access, str], AbstractAsyncContextManager[None]],
) -> NodeProgram:
    """The program of all hosts. The last one runs a client. The others run nodes, and call ``serve``."""
    *nodes, client_host = bench.names
    link = bench.plan.knobs.link()
    bench.expected, bench.revive = (ConnectError,), 1.0

    async def node(env: SimulatedEnv, name: str) -> None:
        store = StoreConnection(server, name)
        system = server.systems[name] = ClusteredActorSystem(
            "shop", name, PORT, name, env=env, store=store, settings=link, insecure=True
        )
        async with system:
            bench.observer.attach(name, system)
            serve(system, name)
            async with load(system, name):
                await bench.told_to_leave(name)

    async def client(env: SimulatedEnv, name: str) -> None:
        contact_points = [(each, PORT) for each in nodes]
        async with ClusterClient(contact_points, "shop", env=env, settings=link) as access, load(access, name):
            await bench.told_to_leave(name)

    return lambda env, name: (client if name == client_host else node)(env, name)
