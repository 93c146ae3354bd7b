"""The rounds and the tables of the benchmarks, with fixed numbers instead of measurements."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.tools.bench.catalog import PROGRAMS, Row
from tests.tools.bench.report import DASH, PAGE, README, table, updated
from tests.tools.bench.results import PUBLISHED, Results, load, save
from tests.tools.bench.runner import ProgramError, take_turns


@pytest.mark.parametrize("page", [README, PAGE], ids=lambda page: page.name)
def test_page_agrees_with_the_published_figures(page: Path) -> None:
    assert page.read_text(encoding="utf-8") == updated(page, load(PUBLISHED))


def test_page_without_a_place_for_a_table_is_refused(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.touch()
    with pytest.raises(ValueError, match="add the lines"):
        updated(page, Results("", ""))


def test_each_program_exists() -> None:
    assert [program for program in PROGRAMS if not find_spec(f"tests.tools.bench.programs.{program.split()[0]}")] == []


@pytest.mark.parametrize(("key", "expected"), [("jobs_per_s", "20 | **30**"), ("latency_ms", "**20** | 30")])
def test_table_marks_the_best_median(key: str, expected: str) -> None:
    results = Results("", "", {"a": [{key: 900}, {key: 10}, {key: 20}], "b": [{key: 30}]})
    row = Row("work", key, {"A": "a", "B": "b", "C": "not measured"})
    assert table("title", [row], results, ranges=False).endswith(f"| work | {expected} | {DASH} |")


def test_failed_program_does_not_stop_the_others() -> None:
    def fail() -> dict[str, float]:
        raise ProgramError("no server")

    results = Results("", "")
    progress = list(take_turns({"bad": fail, "good": lambda: {"rate": 1}}, 3, results))
    assert results.runs == {"bad": [], "good": [{"rate": 1}] * 3}
    assert [line for line in progress if "bad" in line] == ["round 1: bad failed: no server"]


def test_saved_measurement_continues_with_its_missing_runs(tmp_path: Path) -> None:
    save(Results("", "", {"a": [{"rate": 1}]}), tmp_path / "run.json")
    results = load(tmp_path / "run.json")
    list(take_turns({"a": lambda: {"rate": 2}}, 2, results))
    assert results.runs == {"a": [{"rate": 1}, {"rate": 2}]}
