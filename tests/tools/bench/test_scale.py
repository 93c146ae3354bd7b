"""The programs that measure large nodes and clusters, at a small size."""

from functools import partial

import trio

from casty_trio.testing import simulate
from tests.tools.bench.programs import coordinator_bytes, large_leave


def test_coordinator_does_not_repeat_its_assignments_at_each_step() -> None:
    """With such repetitions, five nodes with 300 shards need 2.1 MiB to start, and 0.36 MiB for a leave."""
    result = simulate(partial(coordinator_bytes.measure, 5, 300), seed=1).value
    assert result["start_mib"] < 0.5
    assert result["leave_mib"] < 0.1


def test_no_call_fails_while_a_real_node_moves_its_shards_in_turn() -> None:
    """S16."""
    assert trio.run(large_leave.measure, 2_500, large_leave.ROOT)["leave_s"] < 25  # a failed call raises
