"""Summary of restarts and crashes. No process is started."""

from pathlib import Path
from typing import Any

import pytest

from tests.cluster.sharding.processes import __main__ as session
from tests.cluster.sharding.processes.asking_node import percentile
from tests.cluster.sharding.processes.summary import KINDS, RESTART, Summary
from tests.helpers.run_results import keep


def line(number: int, kind: str, figures: dict[str, float], failure: str | None = None) -> dict[str, Any]:
    return {"round": number, "kind": kind, "figures": figures, "failure": failure}


CRASH = {"hit": 2_000.0, "p50": 9.0, "p99": 11.0, "max": 12.0, "spared": 0.25}
LINES = [
    line(1, RESTART, {"asks": 5_000.0, "failed": 0.0, "longest": 1.5}),
    line(1, "kill an owner", CRASH),
    line(1, "kill the oldest", CRASH),
    line(2, "kill the oldest", {**CRASH, "p99": 13.5}),
]


def test_summary_shows_the_worst_figures_of_each_kind() -> None:
    summary = Summary(LINES)
    assert (summary.rounds, summary.failed, summary.missing) == (2, [], [])
    assert list(summary.sentences()) == [
        "4 steps, 0 failed",
        "1 rolling restarts: 0 of 5000 asks failed; the longest took 1.50 s",
    ]
    assert list(summary.table())[2:] == [
        "| kill an owner | 1 | 2000 | 9.00 s | 11.00 s | 12.00 s | 0.25 s |",
        "| kill the oldest | 2 | 4000 | 9.00 s | 13.50 s | 12.00 s | 0.25 s |",
    ]
    assert Summary(LINES[:1]).missing == list(KINDS[1:])
    assert list(Summary([]).sentences()) == ["0 steps, 0 failed"]


def test_percentile_is_one_of_the_figures() -> None:
    assert [percentile(range(1, 101), part) for part in (0.5, 0.99, 1.0)] == [50, 99, 100]
    assert percentile([7.0], 0.0) == 7.0


def test_zero_rounds_only_print_the_summary(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The exit code is 1 if the results contain a failed step."""
    results = tmp_path / "results.jsonl"
    for each in LINES:
        keep(results, each)
    assert session.main(["--rounds", "0", "--results", str(results)]) == 0
    assert "| kill the oldest | 2 |" in capsys.readouterr().out
    keep(results, line(3, RESTART, {}, "ChaosError: asks failed"))
    assert session.main(["--rounds", "0", "--results", str(results)]) == 1
    assert "round 3: rolling restart failed" in capsys.readouterr().out
