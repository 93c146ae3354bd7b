"""The command that runs many seeds: continued runs, totals, and exit status."""

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from casty_trio.testing import SimulatedEnv
from tests.helpers import run_results
from tests.helpers.fault_plans.runner import Bench
from tests.sim import swarm
from tests.sim.clustered import clustered_with_crashes
from tests.sim.turns import turns_in_odd_seeds

HERE = "tests.sim.test_swarm"


def idle_nodes(bench: Bench) -> Any:
    """Nodes that do nothing."""

    async def node(env: SimulatedEnv, name: str) -> None:
        await bench.told_to_leave(name)

    return node


def failing_nodes(bench: Bench) -> Any:
    """Nodes that fail with every third seed."""

    async def node(env: SimulatedEnv, name: str) -> None:
        with trio.move_on_after(30):
            await bench.told_to_leave(name)
        if bench.plan.seed % 3 == 1:
            raise ValueError("every third")

    return node


runs: list[object] = []


def unrepeatable_nodes(bench: Bench) -> Any:
    """Nodes whose digest depends on the number of earlier runs."""
    runs.append(None)

    async def node(env: SimulatedEnv, name: str) -> None:
        bench.sim.record(len(runs))
        await bench.told_to_leave(name)

    return node


def test_command_runs_only_seeds_that_are_missing_in_the_results(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A torn line counts as missing. The totals include all lines."""
    results = tmp_path / "results.jsonl"
    command = ["--program", f"{HERE}:idle_nodes", "--results", str(results)]
    assert swarm.main([*command, "--seeds", "0..3"]) == 0
    first = results.read_text()
    results.write_text(first + '{"seed": 3, "no')
    with results.open("a") as file:
        file.write("\n")
    assert swarm.main([*command, "--seeds", "0..30"]) == 0
    assert results.read_text().startswith(first)
    lines = run_results.read(results)
    assert sorted(line["seed"] for line in lines) == list(range(30))
    assert {line["failure"] for line in lines} == {None}
    assert [line["seed"] for line in lines if line["replayed"]] == [0]
    output = capsys.readouterr().out
    assert "30 seeds" in output
    assert "as fast as real time" in output
    assert "Partition" in output


def test_command_stops_after_the_given_time(tmp_path: Path) -> None:
    results = tmp_path / "results.jsonl"
    assert swarm.main(["--program", f"{HERE}:idle_nodes", "--results", str(results), "--seconds", "0.000001"]) == 0
    assert len(run_results.read(results)) <= 1


def test_command_reports_failed_seeds_and_missing_faults(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It stops after the given number of failures. With enough seeds, a kind of fault that never took place is a failure
    too.
    """
    results = tmp_path / "results.jsonl"
    command = ["--program", f"{HERE}:failing_nodes", "--results", str(results), "--failures", "2"]
    assert swarm.main([*command, "--seeds", "0..30"]) == 1
    output = capsys.readouterr().out
    assert "seed 1: NodeFailedError" in output
    assert "Plan(seed=1" in output
    assert "seed 4 failed" in output
    assert len(run_results.read(results)) == 5
    assert swarm.main(["--program", f"{HERE}:idle_nodes", "--seeds", "1..2", "--enough", "1"]) == 1
    assert "took place" in capsys.readouterr().out


def test_seed_with_different_digests_is_a_failure(tmp_path: Path) -> None:
    """I19: every 50th seed is run twice."""
    results = tmp_path / "results.jsonl"
    assert swarm.main(["--program", f"{HERE}:unrepeatable_nodes", "--results", str(results), "--seeds", "50..52"]) == 1
    [first, second] = [json.loads(line) for line in results.read_text().splitlines()]
    assert first["failure"].startswith("I19 replayability")
    assert second["failure"] is None


@pytest.mark.long
def test_all_invariants_hold_for_a_few_seeds() -> None:
    """L4, L6, W5."""
    assert swarm.main(["--seeds", "100..102"]) == 0


@pytest.mark.long
def test_watch_may_end_when_both_nodes_move_to_a_larger_cluster() -> None:
    """In this seed, the watcher joins the other cluster first, and does not find the watched node among the members."""
    with turns_in_odd_seeds(273):
        assert swarm.run_seed(clustered_with_crashes, swarm.SWARM, 273)["failure"] is None
