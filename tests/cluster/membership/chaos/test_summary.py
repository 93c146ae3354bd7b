"""Results of chaos tests: counting and resuming, without starting processes."""

from pathlib import Path
from typing import Any

import pytest

from tests.cluster.membership.chaos import __main__ as session
from tests.cluster.membership.chaos.rounds import KINDS
from tests.cluster.membership.chaos.steps import PATTERNS
from tests.cluster.membership.chaos.summary import Summary
from tests.helpers.run_results import keep, read


def line(number: int, kind: str, failure: str | None = None, **figures: float) -> dict[str, Any]:
    return {"round": number, "kind": kind, "figures": figures, "failure": failure, "seconds": 30.0}


LINES = [
    line(1, "form: two seeds", agreed=0.5),
    line(1, "kill", removed=11.0, joined=0.25),
    line(2, "kill", removed=12.0, joined=0.5),
    line(2, "cut: silent, raise", removed=10.0, margin=2.5, healed=1.5),
]


def test_table_counts_each_kind_of_step() -> None:
    assert len(PATTERNS) == 6
    rows = list(Summary(LINES).table())[2:]
    assert len(rows) == len(KINDS)
    assert "| kill | 2 | 11.50 s, 12.00 s | 0.38 s, 0.50 s |" in rows


def test_sentences_contain_the_worst_figures() -> None:
    text = "\n".join(Summary(LINES).sentences())
    assert "4 steps in 2.0 minutes, 0 failed" in text
    assert "last start of five: 0.50 s" in text
    assert "crash or a cut: 12.00 s" in text
    assert "one cluster again: 1.50 s" in text
    assert "stopped 2.50 s or more" in text
    assert list(Summary([]).sentences()) == ["0 steps in 0.0 minutes, 0 failed"]


def test_kinds_without_a_step_are_missing_after_four_rounds() -> None:
    assert Summary(LINES).missing == []
    assert "kill the leader" in Summary([*LINES, line(4, "kill")]).missing


def test_results_are_stored_and_incomplete_lines_are_skipped(tmp_path: Path) -> None:
    results = tmp_path / "results.jsonl"
    assert read(results) == []
    keep(results, LINES[0])
    with results.open("a") as file:
        file.write('{"round": 2, "ki')
    assert read(results) == LINES[:1]
    keep(None, LINES[0])


def test_run_of_zero_minutes_prints_the_summary_and_reports_failures(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    results = tmp_path / "results.jsonl"
    for each in LINES:
        keep(results, each)
    assert session.main(["--minutes", "0", "--results", str(results)]) == 0
    assert "| kill | 2 |" in capsys.readouterr().out
    keep(results, line(3, "kill", "ChaosError: too late"))
    assert session.main(["--minutes", "0", "--results", str(results)]) == 1
    assert "round 3: kill failed" in capsys.readouterr().out
    assert Summary(read(results)).rounds == 3
