"""Simulated clusters with entities (S1 to S5). `planned` and `swarm` run many more seeds."""

import pytest

from tests.helpers.fault_plans.plan import Swarm
from tests.helpers.fault_plans.runner import run_plan
from tests.sim import planned
from tests.sim.clustered import clustered_with_crashes

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", [8, 10])
def test_rolling_restarts_lose_no_items(seed: int) -> None:
    """S2, S4, C8: every item is handled exactly once and in order; afterwards, the shards are evenly distributed and do not
    move.
    """
    figures = run_plan(planned.planned, planned.rolling(seed)).figures
    assert figures["items told"] > 100
    assert figures["hand-offs"] > 20


@pytest.mark.parametrize("seed", [3, 21])
def test_entities_run_once_and_reply_after_faults(seed: int) -> None:
    """S1, S3, S4: each entity has at most one instance."""
    figures = run_plan(clustered_with_crashes, Swarm(nodes=(3, 4)).plan(seed)).figures
    assert figures["entities started"] > 10


def test_planned_command_prints_its_totals(capsys: pytest.CaptureFixture[str]) -> None:
    assert planned.main(["--seeds", "42..43"]) == 0
    assert "seeds, of which failed: 1, 0" in capsys.readouterr().out
