"""``rate=`` of steps on several simulated nodes, while the node that lends the permits fails."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from itertools import cycle, pairwise

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Rate
from casty_trio.settings import WorkflowSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.helpers.long_cases import long_after
from tests.workflows.limited import DAY, Calls, Service, busiest_window

NODES = ("n1", "n2", "n3")


@asynccontextmanager
async def three_nodes(
    sim: Simulation, service: Service, settings: WorkflowSettings | None = None
) -> AsyncGenerator[Cluster]:
    sim.network.set_conditions(Conditions(delay=(0.001, 0.004)))
    async with cluster(
        sim, *NODES, store=MemoryStore(), settings=settings, on_start=lambda system: system.serve(Calls, service)
    ) as nodes:
        await nodes.form(*NODES)
        await anyio.sleep(5)  # the shards spread
        yield nodes


def limiter_node(nodes: Cluster) -> str:
    reports = {name: system.report().types for name, system in nodes.systems.items()}
    [name] = [name for name, types in reports.items() for each in types if each.name == "casty_trio.Rate" and each.running]
    return name


async def start(system: ClusteredActorSystem, workflows: range, calls: int) -> None:
    for number in workflows:
        await system.workflow(Calls, str(number)).start(calls)


async def start_on_all(nodes: Cluster, workflows: range, calls: int) -> None:
    """Start workflows on the nodes in turn. A free node takes its own start, because it hears of it first."""
    for number, system in zip(workflows, cycle(nodes.systems.values())):
        await system.workflow(Calls, str(number)).start(calls)
        await anyio.sleep(0.01)


async def finish(system: ClusteredActorSystem, workflows: range) -> None:
    with anyio.fail_after(300):
        for number in workflows:
            await system.workflow(Calls, str(number)).result()


def test_nodes_share_a_rate_in_the_order_of_the_calls_and_nearly_reach_it() -> None:
    """J5."""

    async def scenario(sim: Simulation) -> None:
        hosts = set[object]()

        async def note_host(caller: Calls) -> None:
            hosts.add(caller.ctx.system)

        service = Service({"rate": Rate(20, per=1)}, work=note_host)
        async with three_nodes(sim, service) as nodes:
            await start_on_all(nodes, range(12), 15)
            await finish(nodes.systems["n1"], range(12))
        assert (len(hosts), busiest_window(service.times, 1)) == (3, 20)
        assert service.times[-1] - service.times[19] <= 160 / 20 / 0.95
        assert all(int(caller) >= place // 15 - 1 for place, caller in enumerate(service.callers))

    run(scenario)


async def cause(fault: str, sim: Simulation, nodes: Cluster, name: str) -> None:
    host, others = sim.host(name), [each for each in NODES if each != name]
    if fault == "crash":
        host.crash(reset=True)
    elif fault == "leave":
        host.terminate()
        with anyio.fail_after(5):  # its waiting steps do not delay it
            assert await nodes.wait_ended(name) is None
    elif fault == "partition":
        nodes.split([name], others)
    elif fault == "clock":
        host.skew(30)
    else:
        host.pause()
        await anyio.sleep(2.5 if fault == "pause" else 40)
        host.resume()


FAULTS = ["crash", "leave", "pause", "long pause", "partition", "clock"]


@pytest.mark.parametrize(("seed", "fault"), long_after(3, [(seed, fault) for seed in range(3) for fault in FAULTS]))
def test_rate_holds_while_the_node_of_its_limiter_fails(seed: int, fault: str) -> None:
    """J5."""

    async def scenario(sim: Simulation) -> None:
        service = Service({"rate": Rate(5, per=1)})
        async with three_nodes(sim, service) as nodes:
            await start_on_all(nodes, range(10), 6)
            await anyio.sleep(2 + sim.rng("moment").random())
            name = limiter_node(nodes)
            survivor = next(system for each, system in nodes.systems.items() if each != name)
            await cause(fault, sim, nodes, name)
            await finish(survivor, range(10))
        assert len(service.times) >= 60
        assert busiest_window(service.times, 1) == 5
        assert fault != "leave" or max(b - a for a, b in pairwise(service.times)) < 10

    run(scenario, seed)


@pytest.mark.parametrize("fault", ["crash", "leave"])
def test_next_limiter_knows_the_uses_of_a_long_period(fault: str) -> None:
    """J5: it neither starts from zero, nor waits for a day."""

    async def scenario(sim: Simulation) -> None:
        service = Service({"rate": Rate(20, per=DAY)})
        async with three_nodes(sim, service) as nodes:
            await start(nodes.systems["n1"], range(6), 2)
            await finish(nodes.systems["n1"], range(6))
            name = limiter_node(nodes)
            survivor = next(system for each, system in nodes.systems.items() if each != name)
            await cause(fault, sim, nodes, name)
            await anyio.sleep(30)
            await start(survivor, range(6, 12), 2)
            await anyio.sleep(10)
        assert len(service.times) == 20

    run(scenario)


@pytest.mark.long
def test_permits_that_arrive_late_are_not_used_together_with_later_ones() -> None:
    """J5: each node is paused at all moments of its exchange with the limiter."""

    async def scenario(sim: Simulation) -> None:
        service, rng = Service({"rate": Rate(5, per=1)}), sim.rng("pauses")
        async with three_nodes(sim, service) as nodes:
            await start_on_all(nodes, range(6), 1)
            await finish(nodes.systems["n1"], range(6))
            limiter = limiter_node(nodes)
            paused = [each for each in NODES if each != limiter]
            await start_on_all(nodes, range(6, 18), 10)
            while len(service.times) < 126:
                name = rng.choice(paused)
                sim.network.set_conditions(Conditions(delay=(0, rng.uniform(0, 0.4))), between=(name, limiter))
                await anyio.sleep(rng.uniform(0.5, 1.5))
                sim.host(name).pause()
                await anyio.sleep(rng.uniform(1, 2.5))
                sim.host(name).resume()
        assert busiest_window(service.times, 1) <= 5

    run(scenario)


def test_step_does_not_use_a_permit_from_before_a_pause() -> None:
    """J5: it has got the permit, and waits for a place on its node. Meanwhile, the other node gets the permit."""

    async def scenario(sim: Simulation) -> None:
        homes: dict[str, str] = {}

        async def note_home(caller: Calls) -> None:
            homes[next(name for name, each in nodes.systems.items() if each is caller.ctx.system)] = caller.ctx.id

        service = Service({"rate": Rate(1, per=1)}, work=note_home)
        async with three_nodes(sim, service, WorkflowSettings(max_steps=1)) as nodes:
            await start_on_all(nodes, range(12), 1)
            await finish(nodes.systems["n1"], range(12))
            limiter = limiter_node(nodes)
            system, other = nodes.systems[limiter], next(each for each in NODES if each != limiter)
            await anyio.sleep(2)
            service.work = lambda caller: anyio.sleep(3 if caller.ctx.id == homes[other] else 0)
            await nodes.systems[other].workflow(Calls, homes[other]).start(2, reuse_id=True)
            await anyio.sleep(2)
            sim.host(other).pause()
            await system.workflow(Calls, homes[limiter]).start(3, reuse_id=True)
            await anyio.sleep(2.8)
            sim.host(other).resume()
            await anyio.sleep(10)
        assert (len(service.times), busiest_window(service.times, 1)) == (17, 1)

    run(scenario)


def test_lower_rate_applies_while_nodes_define_it_differently(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        old = Service({"rate": Rate(10, per=1)})
        new = Service({"rate": Rate(2, per=1)}, times=old.times)
        async with cluster(sim, "n1", store=MemoryStore()) as nodes:
            nodes.start("n1", on_start=lambda system: system.serve(Calls, old))
            nodes.start("n2", on_start=lambda system: system.serve(Calls, new))
            await nodes.wait_formed("n1", "n2")
            await anyio.sleep(5)
            await start_on_all(nodes, range(8), 10)
            await anyio.sleep(2)
            old.times.clear()
            await anyio.sleep(4)
        assert busiest_window(old.times, 1) == 2

    run(scenario)
    assert "nodes define the rate 'Calls.call' as 10 per 1 s and as 2 per 1 s" in caplog.text


@pytest.mark.parametrize("skew", [-86_400, 86_400])
def test_rate_neither_stops_nor_doubles_after_a_limiter_with_a_wrong_clock(skew: float) -> None:
    """J5."""

    async def scenario(sim: Simulation) -> None:
        service = Service({"rate": Rate(2, per=20)})
        async with three_nodes(sim, service) as nodes:
            await start_on_all(nodes, range(1), 6)
            await anyio.sleep(2)
            name = limiter_node(nodes)
            survivor = next(system for each, system in nodes.systems.items() if each != name)
            sim.host(name).skew(skew)
            await anyio.sleep(20)
            await cause("leave", sim, nodes, name)
            await finish(survivor, range(1))
        assert busiest_window(service.times, 20) == 2

    run(scenario)
