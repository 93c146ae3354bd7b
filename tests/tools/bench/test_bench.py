"""The rounds and the tables of the benchmarks, with fixed numbers instead of measurements."""

import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

from tests.tools.bench.__main__ import parse
from tests.tools.bench.catalog import GROUPS, OURS, PROGRAMS, ROWS, SUMMARY, Row
from tests.tools.bench.programs.reading import check_items
from tests.tools.bench.programs.savina.frameworks import FRAMEWORKS
from tests.tools.bench.programs.savina.patterns import SIZES, Pattern, Spawn, Tell, ring
from tests.tools.bench.report import DASH, PAGE, README, summary, table, updated
from tests.tools.bench.results import PUBLISHED, Results, load, save
from tests.tools.bench.runner import ProgramError, best_of_core_counts, drop_unpaired_runs, take_turns


@pytest.mark.parametrize("page", [README, PAGE], ids=lambda page: page.name)
def test_page_agrees_with_the_published_figures(page: Path) -> None:
    assert page.read_text(encoding="utf-8") == updated(page, load(PUBLISHED))


def test_page_without_a_place_for_a_table_is_refused(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.touch()
    with pytest.raises(ValueError, match="add the lines"):
        updated(page, Results("", ""))


def test_each_program_of_the_tables_runs_once_in_a_round() -> None:
    assert sorted(PROGRAMS) == sorted({program for row in ROWS for program in row.programs.values()})


def test_programs_of_a_row_follow_one_another() -> None:
    between: set[str] = set()
    for row in ROWS:
        compared = set(row.programs.values())
        [group] = [group for group in GROUPS if compared <= set(group)]
        places = [group.index(program) for program in compared]
        between |= set(group[min(places) : max(places)]) - compared

    # Three of our programs share the local run of xoscar, and a run has only two neighbours.
    assert between == {"local messages plain"}


def test_published_figures_need_seven_rounds(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse(["--peers", "--update-docs"]).rounds == 7
    with pytest.raises(SystemExit):
        parse(["--peers", "--update-docs", "--rounds", "6"])
    assert "needs at least 7 rounds" in capsys.readouterr().err


@pytest.mark.parametrize("numbers", [[0, 1], [0, 1, 2, 3], [0, 2, 1]], ids=["short", "long", "out of order"])
def test_reader_refuses_a_wrong_stream(numbers: list[int]) -> None:
    async def items() -> AsyncGenerator[int]:
        for number in numbers:
            yield number

    async def read() -> None:
        stream = items()
        async with aclosing(stream):
            await check_items(stream, 3)

    with pytest.raises(AssertionError):
        trio.run(read)


def test_each_program_exists() -> None:
    assert [program for program in PROGRAMS if not find_spec(f"tests.tools.bench.programs.{program.split()[0]}")] == []


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("jobs_per_s", f"20 | **40** | 10 | {DASH} | 0.50<br><small>0.50{DASH}0.50</small>"),
        ("latency_ms", f"20 | 40 | **10** | {DASH} | 2.00<br><small>2.00{DASH}2.00</small>"),
    ],
)
def test_table_marks_the_best_figure_and_has_the_ratio_to_the_best_peer(key: str, expected: str) -> None:
    results = Results("", "", {OURS: [{key: 20}], "a": [{key: 40}], "b": [{key: 10}]})
    row = Row("work", key, {name: name for name in (OURS, "a", "b", "not measured")})
    assert table("title", [row], results).endswith(f"| work | {expected} |")


def test_table_without_peers_has_the_median_and_the_range_but_no_ratio() -> None:
    results = Results("", "", {OURS: [{"per_s": 900}, {"per_s": 10}, {"per_s": 20}]})
    row = Row("work", "per_s", {OURS: OURS})
    assert table("title", [row], results).endswith(f"| work | 20<br><small>10{DASH}900</small> |")


def test_table_of_loads_has_neither_a_best_figure_nor_a_ratio() -> None:
    results = Results("", "", {"idle": [{"ms": 20}], "busy": [{"ms": 90}]})
    assert table("title", [Row("work", "ms", {"Idle": "idle", "Busy": "busy"})], results).endswith("| work | 20 | 90 |")


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ({OURS: [40], "a": [20], "b": [30]}, f"**40** | 30 | b | 1.33{DASH}1.33"),
        ({OURS: [10], "a": [2000], "b": [20]}, f"10 | **2\N{NO-BREAK SPACE}000** | a | 0.0050{DASH}0.0050"),
        ({OURS: [10, 40, 90], "a": [20, 10, 30], "b": [99, 10, 10]}, f"**40** | 20 | a | 0.50{DASH}4.00"),
        ({}, f"{DASH} | {DASH} | {DASH} | {DASH}"),
    ],
    ids=["ahead", "behind", "paired by round", "not measured"],
)
def test_summary_has_ours_beside_the_best_peer(rates: dict[str, list[float]], expected: str) -> None:
    results = Results("", "", {program: [{"per_s": rate} for rate in rounds] for program, rounds in rates.items()})
    row = Row("work", "per_s", {name: name for name in (OURS, "a", "b")})
    assert summary([row], results).endswith(f"| work | {expected} |")


def test_each_row_of_the_summary_is_in_a_full_table() -> None:
    measured = [(row.key, row.programs) for row in ROWS]
    assert [row.title for row in SUMMARY if (row.key, row.programs) not in measured] == []


def test_no_measurement_is_in_two_rows_of_the_summary() -> None:
    measurements = [(program, row.key) for row in SUMMARY for program in row.programs.values()]
    assert [each for each in measurements if measurements.count(each) > 1] == []


@pytest.mark.parametrize("yields", [False, True], ids=["plain", "await"])
@pytest.mark.parametrize("framework", [OURS, "trio"])
@pytest.mark.parametrize("pattern", SIZES)
def test_pattern_passes_the_check_of_its_result(pattern: Pattern, framework: str, *, yields: bool) -> None:
    assert trio.run(lambda: FRAMEWORKS[framework](pattern, 100, yields=yields)) > 0


def test_pattern_with_a_wrong_result_fails() -> None:
    def wrong(spawn: Spawn, report: Tell, hops: int) -> tuple[int, int]:
        return ring(spawn, lambda number: report(number - 1), hops)

    with pytest.raises(AssertionError, match="99 messages were handled, of 100"):
        trio.run(lambda: FRAMEWORKS[OURS](wrong, 100, yields=False))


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


def test_group_repeats_a_round_that_only_some_of_its_programs_have_finished() -> None:
    first, second = {"rate": 1.0}, {"rate": 2.0}
    results = Results("", "", {"a": [first, second], "b": [first], "other": [first, second]})
    drop_unpaired_runs([["a", "b"], ["other"], []], results)
    assert results.runs == {"a": [first], "b": [first], "other": [first, second]}


@pytest.mark.skipif(sys.platform != "linux", reason="it sets the cores of a process")
def test_local_peer_gets_the_better_of_one_core_and_all_cores() -> None:
    def run() -> dict[str, float]:
        cores = len(os.sched_getaffinity(0))
        return {"threads": 1 / cores, "processes": cores}

    assert best_of_core_counts(run) == {"threads": 1, "processes": len(os.sched_getaffinity(0))}
