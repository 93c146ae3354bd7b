"""The programs that measure large nodes and clusters, at a small size."""

import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from casty_trio.testing import simulate
from tests.tools.bench.programs import coordinator_bytes, large_leave, million
from tests.tools.bench.programs.million_ledger import Ledger

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="it reads the memory of a process from /proc")


def test_coordinator_does_not_repeat_its_assignments_at_each_step() -> None:
    """With such repetitions, five nodes with 300 shards need 2.1 MiB to start, and 0.36 MiB for a leave."""
    result = simulate(partial(coordinator_bytes.measure, 5, 300), seed=1).value
    assert result["start_mib"] < 0.5
    assert result["leave_mib"] < 0.1


@needs_linux
def test_no_call_fails_while_a_real_node_moves_its_shards_in_turn() -> None:
    """S16."""
    assert trio.run(large_leave.measure, 2_500, large_leave.ROOT, "empty")["leave_s"] < 25  # a failed call raises


@needs_linux
@pytest.mark.parametrize("kind", ["task", "resource"])
def test_leave_is_measured_with_actors_that_own_something(kind: str) -> None:
    """An empty actor has about 53 objects."""
    assert trio.run(large_leave.measure, 500, large_leave.ROOT, kind)["objects_per_actor"] > 80


@needs_linux
def test_ledger_is_exact_through_a_leave_a_join_and_a_kill(tmp_path: Path) -> None:
    assert trio.run(partial(million.measure, tmp_path, actors=300, nodes=3, rate=20, steady_seconds=0)) == []


@pytest.mark.parametrize(
    ("reply", "fault"),
    [
        ((0, 1, 1), "lost or doubled calls"),
        ((0, 1, 3), "lost or doubled calls"),
        ((0, 2, 1), "lost states"),
        ((1, 1, 1), "lost states"),
    ],
    ids=["lost", "doubled", "restarted", "moved"],
)
def test_ledger_notices_a_wrong_reply(reply: tuple[int, int, int], fault: str) -> None:
    ledger = Ledger(1)
    ledger.record_reply(0, 0, 1, 1)
    ledger.record_reply(0, *reply)
    assert ledger.faults == {fault: 1}
