"""Plans of simulated faults: how they are drawn, the effect of each step, and how a failing plan is shrunk."""

from collections import Counter
from dataclasses import fields
from math import inf
from typing import Any

import pytest
import trio
from hypothesis import given, strategies as st

from casty_trio.errors import SettingsError, UsageError
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.faults import Crash, Pause, Restart, Step
from tests.helpers.fault_plans.plan import Knobs, Plan, Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.helpers.fault_plans.shrinking import shrink

A, B, C = "node-1", "node-2", "node-3"


@given(st.integers(0, 2**32))
def test_plan_depends_only_on_its_seed(seed: int) -> None:
    """Its repr creates an equal plan. At least two nodes are always up."""
    plan = Swarm().plan(seed)
    assert plan == Swarm().plan(seed)
    known: list[type[Any]] = [*Swarm.kinds, Plan, Knobs]
    names: dict[str, Any] = {**{each.__name__: each for each in known}, "inf": inf}
    for text in (str(plan), repr(plan)):
        assert eval(text, names) == plan  # noqa: S307 - the text is our own
    assert 3 <= plan.nodes <= 7
    assert 60 <= plan.length <= 120
    absences = [step for step in plan.steps if step.kind in ("Crash", "Kill", "Leave", "Pause")]
    for moment in (step.at for step in plan.steps):
        missing = {getattr(step, "node", "") for step in absences if step.at <= moment < step.at + step.lasts}
        assert plan.nodes - len(missing) >= 2


def test_about_half_of_the_plans_have_each_kind_of_fault() -> None:
    """The kinds are combined independently."""
    kinds = [{step.kind for step in Swarm().plan(seed).steps} for seed in range(300)]
    counts = Counter(kind for each in kinds for kind in each)
    assert set(counts) == {kind.__name__ for kind in Swarm.kinds}
    assert all(
        70 < count < 190 for kind, count in counts.items() if kind != "Restart"
    )  # it replaces steps that are not possible
    assert any("Crash" in each and "Pause" not in each for each in kinds)
    assert any("Crash" in each and "Pause" in each for each in kinds)


@pytest.mark.parametrize(
    "make",
    [
        lambda: Plan(1, nodes=0),
        lambda: Plan(1, length=-1),
        lambda: Plan(1, steps=(Restart(61, A),)),
        lambda: Plan(1, nodes=3, steps=(Restart(5, "node-4"),)),
        lambda: Plan(1, nodes=3, steps=(faults.OneWay(5, A, "node-4"),)),
        lambda: Plan(1, nodes=3, steps=(faults.Slow(5, "node-4", A, (0.1, 0.2)),)),
        lambda: Plan(1, nodes=3, steps=(faults.Partition(5, ((A, B), ("node-4",))),)),
    ],
)
def test_invalid_plans_are_refused(make: Any) -> None:
    with pytest.raises(SettingsError):
        make()


# --- Steps -----------------------------------------------------------------------------------------------------------------


async def idle(env: SimulatedEnv, name: str) -> None:
    """The program of a node that does nothing."""
    await trio.sleep_forever()


def observe_plan(*steps: Step, until: float, look: Any) -> Any:
    """Run a plan, and return what ``look`` returns at a given time."""
    seen: list[Any] = []

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, Plan(1, nodes=3, steps=steps, length=100, calm=1))
        async with bench.nodes(idle) as nodes, trio.open_nursery() as nursery:

            async def watch() -> None:
                await trio.sleep(until)
                seen.append(look(bench, nodes))

            nursery.start_soon(watch)
            await bench.play()
            await bench.calm()
            assert sorted(nodes.awake) == [A, B, C]
            assert all(bench.sim.network.fair_since(*way) < inf for way in ((A, B), (B, C), (C, A)))

    simulate(scenario, 1)
    return seen[0]


@pytest.mark.parametrize("kind", [faults.Crash, faults.Kill, faults.Leave])
def test_stopped_nodes_return_after_their_time(kind: Any) -> None:
    """Nodes without a time return when all faults end."""

    async def wait_for_leave(env: SimulatedEnv, name: str) -> None:
        await benches[0].told_to_leave(name)

    benches: list[Bench] = []

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, Plan(1, nodes=3, steps=(kind(10, A, 5.0), kind(12, A, 5.0), kind(20, B)), length=30, calm=1))
        benches[:] = [bench]
        async with bench.nodes(wait_for_leave) as nodes, trio.open_nursery() as nursery:
            nursery.start_soon(bench.play)
            for moment, live in ((9, {A, B, C}), (11, {B, C}), (16, {A, B, C}), (21, {A, C}), (29, {A, C})):
                await trio.sleep_until(moment)
                assert set(nodes.live) == live, moment
            await trio.sleep(2)
            await bench.calm()
            assert set(nodes.live) == {A, B, C}
            assert bench.faults == {kind.__name__: 2, "Heal": 1}
            how = "left" if kind is faults.Leave else "crashed"
            assert [(ending.node, ending.how) for ending in nodes.endings] == [(A, how), (B, how)]

    simulate(scenario, 1)


def test_paused_node_is_not_paused_again() -> None:
    steps = (Pause(10, A, 10.0), Pause(15, A, 10.0))
    for until, paused in ((9, False), (12, True), (22, False)):
        assert observe_plan(*steps, until=until, look=lambda bench, nodes: nodes.host(A).paused) is paused


def test_restart_starts_running_and_stopped_nodes() -> None:
    def look(bench: Bench, nodes: Any) -> tuple[int, int]:
        return nodes.host(A).starts, nodes.host(B).starts

    assert observe_plan(Crash(5, A), Restart(10, A), Restart(10, B), until=10.5, look=look) == (2, 2)


def test_skewed_clock_keeps_its_offset_and_stops_drifting() -> None:
    def look(bench: Bench, nodes: Any) -> tuple[float, float, float]:
        env, right = nodes.host(A).env, nodes.host(B).env
        return round(env.wall_time() - right.wall_time(), 6), round(env.now() - right.now(), 6), env.clock.gain

    skew = faults.Skew(10, A, jump=60.0, drift=0.05, seconds=20.0)
    assert observe_plan(skew, until=20, look=look) == (60.5, 0.5, 0.05)
    assert observe_plan(skew, until=50, look=look) == (61, 1, 0)


def test_clock_fault_without_a_duration_ends_when_the_plan_heals() -> None:
    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, Plan(1, nodes=3, steps=(faults.Skew(10, B, drift=0.05),), length=30, calm=1))
        async with bench.nodes(idle) as nodes:
            await bench.play()
            assert nodes.host(B).env.clock.gain == 0.05
            await bench.calm()
            assert nodes.host(B).env.clock.gain == 0.0

    simulate(scenario, 1)


NETWORK_FAULTS: list[tuple[Any, dict[tuple[str, str], Any]]] = [
    (faults.Partition(10, ((A,), (B, C)), 5.0), {(A, B): False, (B, A): False, (C, A): False, (B, C): True}),
    (faults.Partition(10, ((A,), (B,), (C,)), 5.0), {(A, B): False, (B, C): False, (C, A): False}),
    (faults.Isolate(10, C, 5.0), {(A, C): False, (C, B): False, (A, B): True}),
    (faults.OneWay(10, A, B, 5.0), {(A, B): False, (B, A): True}),
    (faults.Stall(10, A, B, 5.0), {(A, B): False, (B, A): False, (A, C): True}),
]


@pytest.mark.parametrize(("step", "expected"), NETWORK_FAULTS, ids=lambda value: getattr(value, "kind", ""))
def test_network_faults_close_connections_until_they_end(step: Step, expected: dict[tuple[str, str], bool]) -> None:
    def look(bench: Bench, nodes: Any) -> dict[tuple[str, str], bool]:
        return {way: not bench.sim.network.conditions(*way).stalled for way in expected}

    assert observe_plan(step, until=12, look=look) == expected
    assert set(observe_plan(step, until=16, look=look).values()) == {True}


def test_overlapping_network_faults_are_combined() -> None:
    """The slowest delay, the lowest rate and the smallest window apply. The faults can end in any order."""

    async def scenario(sim: Simulation) -> None:
        network = sim.network
        slow = faults.Slow(0, A, B, (0.5, 1.0), 10_000.0)
        narrow = faults.SlowReader(0, B, 64, 5_000.0)
        stage: Any = type("Stage", (), {"network": network})()
        await trio.sleep(5)
        assert network.fair_since(A, B) == 0
        ends = [step.start(stage) for step in (slow, narrow)]
        assert network.fair_since(A, B) == inf
        now, back = network.conditions(A, B), network.conditions(B, A)
        assert (now.delay, now.rate, now.window) == ((0.5, 1.0), 5_000.0, 64)
        assert (back.delay, back.rate, back.window) == ((0.5, 1.0), 10_000.0, Conditions().window)
        ends[0]()  # type: ignore[misc] # both steps return a function
        await trio.sleep(5)
        ends[0]()  # type: ignore[misc]
        assert network.fair_since(B, A) == 5
        assert network.fair_since(A, B) == inf
        ends[1]()  # type: ignore[misc]
        assert network.fair_since(A, B) == 10
        assert network.conditions(A, B) == Conditions()

    simulate(scenario, 1)


# --- Smaller plans ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("needed", [{0}, {7, 8}, {3, 4, 17, 30}])
def test_shrink_keeps_only_steps_needed_for_the_failure(needed: set[int]) -> None:
    """All other settings get their default values."""
    plan = Plan(5, 7, tuple(Restart(float(at), A) for at in range(31)), length=100, knobs=Knobs(window=9, stagger=1.0))

    def setup(bench: Bench) -> Any:
        fails = needed <= {int(step.at) for step in bench.plan.steps} and bench.plan.knobs.stagger == 1.0
        raise KeyError if fails else ValueError

    smallest = shrink(setup, plan, tries=1_000)
    assert [step.at for step in smallest.steps] == sorted(needed)
    assert smallest.knobs == Knobs(stagger=1.0)
    assert smallest.nodes == 3
    assert smallest.length == max(needed) + 1
    assert smallest.seed == 5


def test_shrink_stops_after_the_given_number_of_tries() -> None:
    tried: list[Plan] = []

    def setup(bench: Bench) -> Any:
        tried.append(bench.plan)
        raise KeyError

    plan = Plan(1, steps=tuple(Restart(float(at), A) for at in range(31)))
    shrink(setup, plan, tries=3)
    assert len(tried) == 1 + 3


def test_shrink_refuses_a_plan_that_does_not_fail() -> None:
    def setup(bench: Bench) -> Any:
        return lambda env, name: bench.told_to_leave(name)

    with pytest.raises(UsageError, match="does not fail"):
        shrink(setup, Plan(1, nodes=1, length=1, calm=1))


def test_all_knobs_have_an_effect() -> None:
    """L14: on the network, the links, or the bench."""
    knobs = Knobs(delay=(0.1, 0.2), cut=0.5, window=99, max_frame=2_048, queue=1 << 18, stagger=3.0)
    assert {each.name for each in fields(Knobs)} == {"delay", "cut", "window", "max_frame", "queue", "stagger"}
    assert knobs.conditions == Conditions(delay=(0.1, 0.2), cut=0.5, window=99)
    link = knobs.link(gone_after=7.0)
    assert (link.max_frame, link.max_message, link.queue, link.gone_after) == (2_048, 1 << 16, 1 << 18, 7.0)
