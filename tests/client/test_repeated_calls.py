"""K1, R4: repeated calls keep their order, and a call that crashes its nodes ends."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    ServiceKey,
    idempotent,
    reentrant,
)
from casty_trio.errors import AskError, AskTimeoutError, OutcomeUnknownError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, cluster, run
from tests.helpers.internals import node_of
from tests.node.test_pollers_on_both_loops import VirtualTimeEnv

CALLERS = ["client", "node"]


class Dimmer(Actor):
    def __init__(self, values: list[int]) -> None:
        self._values = values
        self._bell = anyio.Event()

    @idempotent
    async def set(self, value: int) -> None:
        await anyio.sleep(0.02)
        self._values.append(value)

    @idempotent
    @reentrant
    async def wait_for_bell(self) -> None:
        await self._bell.wait()

    async def ring(self) -> None:
        self._bell.set()


class Board(Dimmer):
    pass


class Draft(Entity[list[int]], role="host"):
    async def set(self, value: int) -> None:
        await anyio.sleep(0.02)
        self.state.append(value)

    async def read(self) -> list[int]:
        return self.state


@asynccontextmanager
async def sender(sim: Simulation, caller: str, values: list[int]) -> AsyncIterator[Any]:
    """Provide a client or a node on the host n2. All actors run on n1."""

    def host(system: ClusteredActorSystem) -> None:
        system.serve(Draft)
        system.spawn(Behaviors.sharded(Behaviors.of(Dimmer, values), role="host"))
        singleton = system.spawn(Behaviors.singleton(Behaviors.of(Board, values), role="host"))
        system.client_receptionist().register_service(singleton)

    async with cluster(sim, on_start=host, store=MemoryStore()) as nodes, AsyncExitStack() as stack:
        await nodes.form("n1", roles={"host"})
        if caller == "node":
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            system: Any = nodes.systems["n2"]
        else:
            system = await stack.enter_async_context(ClusterClient([nodes.systems["n1"].address], NAME, env=sim.env("n2")))
        await anyio.sleep(2)
        sim.network.set_conditions(Conditions(delay=(0.005, 0.005)))
        yield system


def last_runs(values: list[int]) -> list[int]:
    return list(dict.fromkeys(reversed(values)))[::-1]


def set_across_a_break(caller: str, kind: str, before: int, after: int) -> list[int]:
    """Start ``before`` calls, break the connection, and start ``after`` more. Returns the values as they were set."""
    values = list[int]()

    async def scenario(sim: Simulation) -> None:
        async with sender(sim, caller, values) as system:
            proxies = {"sharded": system.proxy(Dimmer, "d"), "singleton": system.proxy(Board)}
            proxy = system.entity(Draft, "d") if kind == "entity" else proxies[kind]
            await proxy.set(0)
            async with anyio.create_task_group() as calls:
                for value in range(1, before + after + 1):
                    calls.start_soon(proxy.set, value)
                    await anyio.sleep(0.002 if value <= before else 0.02)
                    if value == before:
                        await anyio.sleep(0.01)
                        sim.network.cut("n2", "n1")
            if kind == "entity":
                values.extend(await proxy.read())

    run(scenario)
    return values


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("kind", ["sharded", "singleton", "entity"])
def test_repeated_calls_keep_their_order(kind: str, caller: str) -> None:
    """K1, R4."""
    assert last_runs(set_across_a_break(caller, kind, 8, 0)) == list(range(9))


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("kind", ["sharded", "singleton", "entity"])
def test_new_call_waits_behind_a_repeated_one(kind: str, caller: str) -> None:
    """K1, R4."""
    assert last_runs(set_across_a_break(caller, kind, 8, 20)) == list(range(29))


@pytest.mark.parametrize("caller", CALLERS)
def test_entity_runs_each_repeated_call_once(caller: str) -> None:
    """D6."""
    assert set_across_a_break(caller, "entity", 8, 8) == list(range(17))


@pytest.mark.parametrize("caller", CALLERS)
def test_new_call_does_not_wait_for_the_reply_of_a_repeated_one(caller: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with sender(sim, caller, []) as system, anyio.create_task_group() as calls:
            dimmer = system.proxy(Dimmer, "d")
            calls.start_soon(dimmer.wait_for_bell)
            await anyio.sleep(0.5)
            sim.network.cut("n2", "n1")
            await anyio.sleep(0.02)
            with anyio.fail_after(1):
                await dimmer.ring()

    run(scenario)


@pytest.mark.parametrize("caller", CALLERS)
def test_cancelled_repetition_does_not_hold_up_later_tells(caller: str) -> None:
    values = list[int]()

    async def scenario(sim: Simulation) -> None:
        async with sender(sim, caller, values) as system:
            dimmer = system.proxy(Dimmer, "d")
            async with anyio.create_task_group() as calls:
                calls.start_soon(dimmer.wait_for_bell)
                await anyio.sleep(0.5)
                sim.network.cut("n2", "n1")
                await anyio.sleep(0.02)
                calls.cancel_scope.cancel()
            for value in range(3):
                system.tell(dimmer.set, value)
            await anyio.sleep(2)

    run(scenario)
    assert values == [0, 1, 2]


async def wait_in_vain(dimmer: Dimmer) -> None:
    with suppress(AskError):
        await dimmer.wait_for_bell()


@pytest.mark.parametrize("end", ["leave", "stop"])
@pytest.mark.parametrize("kind", ["sharded", "singleton"])
def test_tells_behind_a_repetition_outlast_the_end_of_their_route(kind: str, end: str) -> None:
    values = list[int]()
    types = dict[str, Any]()

    def host(system: ClusteredActorSystem) -> None:
        types[system.node_id] = system.spawn(getattr(Behaviors, kind)(Behaviors.of(Dimmer, values), role="host"))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=host) as nodes, anyio.create_task_group() as calls:
            await nodes.form("n1", roles={"host"})
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            system = nodes.systems["n2"]
            dimmer = system.proxy(Dimmer, "d") if kind == "sharded" else system.proxy(Dimmer)
            calls.start_soon(wait_in_vain, dimmer)
            await anyio.sleep(4)
            sim.network.cut("n2", "n1")
            await anyio.sleep(0.03)
            for value in range(3):
                system.tell(dimmer.set, value)
            await (system.leave() if end == "leave" else system.stop(types["n2"]))
            await anyio.sleep(2)
            calls.cancel_scope.cancel()

    run(scenario)
    assert values == [0, 1, 2]


@pytest.mark.anyio
@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("kind", ["sharded", "entity"])
async def test_calls_keep_their_order_when_a_real_socket_breaks(kind: str) -> None:
    """K1, R4."""
    values = list[int]()
    store = MemoryStore()
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, env=VirtualTimeEnv(), store=store, roles={"host"}) as node:
        node.serve(Draft)
        node.spawn(Behaviors.sharded(Behaviors.of(Dimmer, values)))
        async with ClusterClient(system_name=NAME, store=store, env=VirtualTimeEnv()) as client:
            proxy: Any = client.entity(Draft, "d") if kind == "entity" else client.proxy(Dimmer, "d")
            await proxy.set(0)
            await anyio.sleep(2)
            async with anyio.create_task_group() as calls:
                for value in range(1, 30):
                    calls.start_soon(proxy.set, value)
                    await anyio.sleep(0.005)
                    if value == 8:
                        [connection] = node_of(node).connections
                        connection.link.abandon("the test breaks it")
            if kind == "entity":
                values = await proxy.read()
    assert last_runs(values) == list(range(30))


class Booth(Actor):
    @idempotent
    async def close(self) -> None:
        self.ctx.stop(self)


@dataclass(frozen=True)
class Close:
    reply_to: ActorRef[None]


def close_booth(ctx: Any, state: int, close: Close) -> Any:
    close.reply_to.tell(None)
    return Behaviors.stopped()


def durable_booth(entity_id: str) -> Behavior[Close]:
    return Behaviors.durable_state(initial_state=0, on_command=close_booth)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("kind", ["marked", "durable"])
def test_back_off_does_not_grow_while_each_round_handles_a_call(kind: str, caller: str) -> None:
    def host(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(Booth if kind == "marked" else durable_booth, role="host"), name="Booth")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=host, store=MemoryStore()) as nodes:
            await nodes.form("n1", roles={"host"})
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            async with ClusterClient([nodes.systems["n1"].address], NAME, env=sim.env("web"), messages=[Close]) as client:
                system: Any = client if caller == "client" else nodes.systems["n2"]
                ask = partial(system.ask, system.entity_ref("Booth", "b"), Close)
                close = system.proxy(Booth, "b").close if kind == "marked" else ask
                await close()
                await anyio.sleep(2)
                with anyio.fail_after(3):
                    async with anyio.create_task_group() as calls:
                        for _ in range(15):
                            calls.start_soon(close)

    run(scenario)


class Thumbnails(Actor):
    def __init__(self, on_render: Callable[[], None]) -> None:
        self._on_render = on_render

    @idempotent
    async def render(self, seconds: float) -> None:
        self._on_render()
        await anyio.sleep(seconds)


THUMBNAILS: ServiceKey[Call[Thumbnails]] = ServiceKey("thumbnails")


def render(kind: str, fault: Callable[[Simulation, str, int], None]) -> tuple[list[str], Exception | None]:
    """Call one of five nodes. ``fault`` gets the node and the number of each attempt. Returns those nodes and the error."""
    attempts = list[str]()
    errors = list[Exception]()

    async def scenario(sim: Simulation) -> None:
        def host(system: ClusteredActorSystem) -> None:
            def on_render() -> None:
                attempts.append(system.node_id)
                fault(sim, system.node_id, len(attempts))

            behavior = Behaviors.of(Thumbnails, on_render)
            system.spawn(
                Behaviors.sharded(behavior) if kind == "sharded" else Behaviors.discoverable(behavior, key=THUMBNAILS)
            )

        async with cluster(sim, on_start=host, store=MemoryStore()) as nodes:
            await nodes.form("n1", "n2", "n3", "n4", "n5")
            addresses = [each.address for each in nodes.systems.values()]
            async with ClusterClient(addresses, NAME, env=sim.env("web")) as client:
                await anyio.sleep(2)
                try:
                    await client.proxy(Thumbnails, "t" if kind == "sharded" else THUMBNAILS, call_timeout=90).render(1)
                except OutcomeUnknownError as error:
                    errors.append(error)

    run(scenario)
    return attempts, errors[0] if errors else None


@pytest.mark.parametrize("kind", ["key", "sharded"])
def test_call_that_crashes_its_nodes_ends_after_two(kind: str) -> None:
    """R4."""
    attempts, error = render(kind, lambda sim, node, _: sim.host(node).crash(reset=True))
    assert len(attempts) == 2
    assert "2 nodes were lost with it" in str(error)


@pytest.mark.parametrize("kind", ["key", "sharded"])
def test_broken_connections_do_not_count_as_crashes(kind: str) -> None:
    """R4."""

    def cut_connections(sim: Simulation, node: str, attempt: int) -> None:
        if attempt < 5:
            for number in range(1, 6):
                sim.network.cut("web", f"n{number}")

    attempts, error = render(kind, cut_connections)
    assert error is None
    assert len(attempts) >= 5


@pytest.mark.anyio
async def test_timeout_of_a_call_by_key_names_the_time_of_the_caller() -> None:
    async with ActorSystem() as system, anyio.create_task_group() as tasks:

        async def offer() -> None:
            await anyio.wait_all_tasks_blocked()
            system.spawn(Behaviors.discoverable(Behaviors.of(Thumbnails, lambda: None), key=THUMBNAILS), name="late")

        tasks.start_soon(offer)
        with pytest.raises(AskTimeoutError, match=r"call_timeout=0\.2 s"):
            await system.proxy(Thumbnails, THUMBNAILS, call_timeout=0.2).render(0.3)
