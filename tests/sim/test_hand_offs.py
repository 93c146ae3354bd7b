"""Crashes at a given step of a hand-off: when they take place, and which node crashes."""

from collections import Counter
from typing import Any

import pytest
import trio

from casty_trio.errors import NodeDownedError
from casty_trio.testing import SimulatedEnv, Simulation, simulate
from tests.helpers.fault_plans.faults import Leave
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import Bench
from tests.sim.clustered import clustered
from tests.sim.hand_offs import HAND_OFFS, PARTS, STEPS, CrashAtHandOff, HandOffs, Move, draw_crashes, kind_of


class CrashRecorder(Invariant):
    """Records the crashed nodes, and the last event of a hand-off before each crash."""

    def __init__(self) -> None:
        self.crashed: list[str] = []
        self.last: Any = None
        self.before: list[tuple[Any, str]] = []

    def on_event(self, life: Life, event: Any) -> None:
        if "Hand" in type(event).__name__ or "Take" in type(event).__name__:
            self.last = event, life.node

    def on_change(self, node: str, change: Any) -> None:
        if change == "crashed":
            self.crashed.append(node)
            self.before.append(self.last)


def run(crash: CrashAtHandOff, *steps: Leave, nodes: int = 4, length: float = 45.0) -> tuple[Bench, CrashRecorder]:
    """Run a plan and a crash on a cluster with sharded types."""
    recorder = CrashRecorder()

    async def scenario(sim: Simulation) -> Bench:
        bench = Bench(sim, Plan(1, nodes=nodes, steps=steps, length=length, calm=50.0))
        bench.observer.add(HandOffs(bench, [crash]))
        program = clustered(bench)
        bench.expected = (NodeDownedError,)
        async with bench.nodes(program) as running:
            bench.observer.add(recorder)
            await bench.play()
            await bench.calm()
            await running.stop()
        return bench

    return simulate(scenario, 1, deadline=600, quiet=True).value, recorder


def test_each_run_has_one_to_three_crashes_at_hand_offs() -> None:
    """All steps and parts of hand-offs occur."""
    drawn = [draw_crashes(Plan(seed)) for seed in range(300)]
    assert {len(each) for each in drawn} == {1, 2, 3}
    counts = Counter(crash.kind for each in drawn for crash in each)
    assert set(counts) == {kind_of(*each) for each in HAND_OFFS}
    assert min(counts.values()) >= 5


@pytest.mark.long
@pytest.mark.parametrize(("step", "part"), HAND_OFFS[::4])  # `tests.sim.swarm` counts all steps
def test_crash_at_hand_off_hits_one_node(step: str, part: str) -> None:
    """S3: if no shard moves, one node leaves and returns to cause hand-offs. Afterwards, the cluster recovers."""
    bench, recorder = run(CrashAtHandOff(12.0, step, part, 5.0))
    assert bench.faults[kind_of(step, part)] == 1
    assert len(recorder.crashed) == 1
    assert bench.faults["Leave"] >= 1
    assert "Crash" not in bench.faults


@pytest.mark.long
def test_crash_at_hand_off_waits_for_the_given_step() -> None:
    """S3: no further node leaves if shards move anyway."""
    bench, recorder = run(CrashAtHandOff(11.0, "flushed", "old home", 5.0, reset=True), Leave(12.0, "node-2", 3.0))
    assert bench.faults == {"Leave": 1, kind_of("flushed", "old home"): 1, "Heal": 1}
    assert len(recorder.crashed) == 1


@pytest.mark.long
def test_crash_at_hand_off_is_dropped_after_its_time_window() -> None:
    """It is not counted then. It also does not crash a node that the cluster cannot spare."""
    bench, recorder = run(CrashAtHandOff(12.0, "started", "new home", 5.0, window=2.0))
    assert bench.faults == {"Heal": 1}
    bench, recorder = run(CrashAtHandOff(12.0, "initiated", "coordinator", 5.0), nodes=2)
    assert (bench.faults, recorder.crashed) == ({"Heal": 1}, [])
    bench, recorder = run(CrashAtHandOff(12.0, "initiated", "coordinator", 5.0), length=12.0)
    assert recorder.crashed == []


def test_crash_at_hand_off_does_nothing_without_sharded_types() -> None:
    """No node is told to leave."""

    async def idle(env: SimulatedEnv, name: str) -> None:
        await trio.sleep_forever()

    async def scenario(sim: Simulation) -> Bench:
        bench = Bench(sim, Plan(1, nodes=3, length=60.0, calm=1.0))
        bench.observer.add(HandOffs(bench, [CrashAtHandOff(5.0, "initiated", "old home", 5.0)]))
        async with bench.nodes(idle):
            await bench.play()
            await bench.calm()
        return bench

    assert simulate(scenario, 1).value.faults == {"Heal": 1}


def test_bystanders_hold_messages_for_the_moving_shard() -> None:
    """When a move has just started, no node holds messages yet, so every node without another part is a bystander."""
    move = Move("node-1", "node-2", "node-3", 3)
    names = ["node-1", "node-2", "node-3", "node-4", "node-5"]
    assert [move.nodes("initiated", part, names) for part in PARTS[:3]] == [["node-1"], ["node-2"], ["node-3"]]
    assert move.nodes("initiated", "bystander", names) == ["node-4", "node-5"]
    move.held["node-5"] = None
    assert [move.nodes(step, "bystander", names) for step in STEPS[1:]] == [["node-5"]] * 5
