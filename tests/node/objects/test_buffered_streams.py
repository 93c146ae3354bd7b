"""L29: buffered streams in a simulated cluster, with slow, broken and full connections, and with nodes that leave."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import anyio
import pytest
from anyio.abc import TaskStatus

from casty_trio import (
    Actor,
    ActorRef,
    ApplicationError,
    Behavior,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    reentrant,
)
from casty_trio.errors import AskError
from casty_trio.events import DeadLetter
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.actors.helpers import recorder
from tests.actors.objects.desks import RESTART, Caller, duration, later, outcomes, raise_if_requested, read
from tests.helpers.long_cases import long_after
from tests.node.objects.test_buffered_streams_on_both_loops import Rows
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node


def test_buffer_saves_the_round_trips() -> None:
    """Without a buffer, 200 items would take 4 seconds."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, client_of(sim) as client:
            a.client_receptionist().register_service(a.spawn(Behaviors.of(Rows), "rows"))
            sim.network.set_conditions(Conditions(delay=(0.01, 0.01)))
            assert await duration(read(client, client.proxy(Rows, client.service_ref("/rows")).count, 200)) < 0.3

    simulate(scenario, seed=1)


@pytest.mark.parametrize(("contact", "streams", "size"), [("b", 16, 100_000), ("a", 200, 10_000)], ids=["relayed", "direct"])
def test_bulk_streams_do_not_overflow_a_slow_connection(contact: str, streams: int, size: int) -> None:
    """L29: the windows of the 200 direct streams are larger than the queue of their connection."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, node(sim, "b") as b:
            await b.wait_for(2)
            for each in a, b:
                each.client_receptionist().register_service(each.spawn(Behaviors.singleton(Behaviors.of(Rows)), "rows"))
            await anyio.sleep(5)
            async with ClusterClient([(contact, 1)], "shop", env=sim.env("client")) as client:
                rows = client.proxy(Rows, client.service_ref("/rows"))
                await rows.progress()
                sim.network.set_conditions(Conditions(rate=1e7), one_way=(contact, "client"))
                results = await outcomes(*(read(client, rows.count, 10, "", size) for _ in range(streams)))
                assert all(isinstance(each, list) and len(each) == 10 for each in results)

    simulate(scenario, seed=1)


def test_client_that_dies_causes_no_dead_letters() -> None:
    class Model(Actor):
        @reentrant(buffer=256)
        async def tokens(self) -> AsyncIterator[bytes]:
            while True:
                yield bytes(200)
                await anyio.sleep(0.01)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, client_of(sim) as client:
            a.client_receptionist().register_service(a.spawn(Behaviors.of(Model), "model"))
            a.event_stream.subscribe(a.spawn(recorder(letters)), DeadLetter)
            model = client.proxy(Model, client.service_ref("/model"))
            readers = [read(client, model.tokens) for _ in range(5)]
            await outcomes(*readers, later(1, cut_off(sim)))

    async def cut_off(sim: Simulation) -> None:
        sim.network.take_off("client")
        await anyio.sleep(30)

    letters: list[object] = []
    simulate(scenario, seed=1)
    assert letters == []


# --- Random streams under faults --------------------------------------------------------------------------------------


@dataclass
class Plan:
    """What one generator does, and how far it and its reader have come."""

    rng: random.Random
    buffer: int
    count: int
    size: int
    error: str
    taken: int = 0
    ahead: int = 0
    starts: int = 0
    is_running: bool = False


PLANS: dict[int, Plan] = {}


async def produce(self: object, tag: int) -> AsyncIterator[tuple[int, bytes]]:
    plan = PLANS[tag]
    plan.starts += 1
    plan.is_running = True
    try:
        for number in range(plan.count):
            if plan.rng.random() < 0.2:
                await anyio.sleep(plan.rng.choice([0, 0.01, 0.7]))
            plan.ahead = max(plan.ahead, number - plan.taken)
            yield number, bytes(plan.size)
        raise_if_requested(plan.error)
    finally:
        plan.is_running = False


class Source(Actor):
    buffer_1 = reentrant(buffer=1)(produce)
    buffer_7 = reentrant(buffer=7)(produce)
    buffer_64 = reentrant(buffer=64)(produce)


def source(entity_id: str = "") -> Behavior[Call[Source]]:
    return Behaviors.supervise(Behaviors.of(Source), RESTART)


async def read_and_check(caller: Caller, ref: ActorRef[Any], tag: int, ends: Counter[str]) -> None:
    plan = PLANS[tag]
    await anyio.sleep(2 * plan.rng.random())
    end = ""
    try:
        with anyio.fail_after(120):
            async with caller.stream(getattr(caller.proxy(Source, ref), f"buffer_{plan.buffer}"), tag) as items:
                async for item in items:
                    assert item == (plan.taken, bytes(plan.size))
                    plan.taken += 1
                    await anyio.sleep(plan.rng.choice([0, 0, 0.05]))
    except ApplicationError:
        end = "refusal"
    except AskError:
        end = "error"
    assert end == "error" or (end, plan.taken) == (plan.error, plan.count)
    assert plan.ahead <= plan.buffer
    assert plan.starts <= 1
    ends[end] += 1


FAULTS = ["none", "cuts", "tiny queue", "host leaves", "contact leaves", "silence", "restarts"]


async def cause(fault: str, sim: Simulation, rng: random.Random, stops: dict[str, anyio.Event]) -> None:
    await anyio.sleep(2 * rng.random())
    if fault.endswith("leaves"):
        stops["a" if fault == "contact leaves" else "b"].set()
    elif fault == "silence":
        sim.network.take_off(name := rng.choice(["a", "b", "client"]))
        await anyio.sleep(rng.choice([0.5, 4]))
        sim.network.put_back(name)
    elif fault == "cuts":
        for _ in range(4):
            sim.network.cut(*rng.sample(["a", "b", "c", "client"], 2), after=rng.choice([0, rng.randrange(1, 9000)]))
            await anyio.sleep(rng.random())


@pytest.mark.parametrize("seed", long_after(len(FAULTS), range(10 * len(FAULTS))))
def test_stream_is_complete_or_ends_with_an_error_in_many_seeds(seed: int) -> None:
    """L29: no generator runs twice, runs further ahead than its buffer, or outlives its reader, either."""
    rng = random.Random(seed)
    fault = FAULTS[seed % len(FAULTS)]
    errors = ["", "", "refusal", *["bug"] * (fault == "restarts")]
    settings = LinkSettings(max_frame=1024, max_message=4096, queue=4096) if fault == "tiny queue" else None
    ends = Counter[str]()
    PLANS.clear()

    async def scenario(sim: Simulation) -> None:
        async def host(name: str, task_status: TaskStatus[ClusteredActorSystem]) -> None:
            options: dict[str, Any] = {"seed_nodes": [("a", 1)], "env": sim.env(name), "settings": settings}
            async with ClusteredActorSystem("shop", name, 1, node_id=name, insecure=True, **options) as system:
                system.spawn(Behaviors.sharded(source, num_shards=6), "sources")
                task_status.started(system)
                await stops[name].wait()

        stops = {name: anyio.Event() for name in "abc"}
        async with anyio.create_task_group() as hosts, AsyncExitStack() as stack:
            stack.callback(hosts.cancel_scope.cancel)
            _, b, c = [await hosts.start(host, name) for name in "abc"]
            await c.wait_for(3)
            b.client_receptionist().register_service(service := b.spawn(source(), "source"))
            # With this map, the client can dial only its contact, which then relays all items.
            address_map = rng.choice([None, lambda *_: ("a", 1)])
            client = ClusterClient([("a", 1)], "shop", env=sim.env("client"), address_map=address_map)
            await stack.enter_async_context(client)
            await anyio.sleep(2)
            sim.network.set_conditions(Conditions(delay=(0.001, 0.05)))
            async with anyio.create_task_group() as readers:
                readers.start_soon(cause, fault, sim, rng, stops)
                for tag in range(16):
                    caller = rng.choice([c, client])
                    remote_service = client.service_ref("/source") if caller is client else c.resolve(service.address)
                    ref = rng.choice([remote_service, caller.entity_ref("sources", str(tag))])
                    shape = rng.choice([1, 7, 64]), rng.choice([0, 3, 20, 90]), rng.choice([0, 300, 3000])
                    PLANS[tag] = Plan(random.Random(rng.random()), *shape, rng.choice(errors))
                    readers.start_soon(read_and_check, caller, ref, tag, ends)
            with anyio.fail_after(60):
                while any(plan.is_running for plan in PLANS.values()):  # noqa: ASYNC110 - virtual time
                    await anyio.sleep(1)

    simulate(scenario, seed=seed, quiet=True)
    assert ends.total() == 16
    assert fault != "none" or not ends["error"]
