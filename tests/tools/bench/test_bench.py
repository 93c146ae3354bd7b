"""The rounds and the tables of the benchmarks, with fixed numbers instead of measurements."""

import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

from tests.tools.bench.catalog import OURS, PROGRAMS, ROWS, STREAM_PROGRAMS, SUMMARY, Row
from tests.tools.bench.programs.reading import check_items
from tests.tools.bench.programs.savina.frameworks import FRAMEWORKS
from tests.tools.bench.programs.savina.patterns import SIZES, Pattern, Spawn, Tell, ring
from tests.tools.bench.report import DASH, PAGE, README, summary, table, updated
from tests.tools.bench.results import PUBLISHED, PUBLISHED_STREAMS, Results, load, save
from tests.tools.bench.runner import ProgramError, best_of_core_counts, take_turns


@pytest.mark.parametrize("page", [README, PAGE], ids=lambda page: page.name)
def test_page_agrees_with_the_published_figures(page: Path) -> None:
    assert page.read_text(encoding="utf-8") == updated(page, load(PUBLISHED), load(PUBLISHED_STREAMS))


def test_page_without_a_place_for_a_table_is_refused(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.touch()
    with pytest.raises(ValueError, match="add the lines"):
        updated(page, Results("", ""), Results("", ""))


def test_one_pattern_selects_exactly_the_programs_of_the_streams() -> None:
    assert [program for program in PROGRAMS if "stream" in program] == STREAM_PROGRAMS


@pytest.mark.parametrize("numbers", [[0, 1], [0, 1, 2, 3], [0, 2, 1]], ids=["short", "long", "out of order"])
def test_reader_refuses_a_wrong_stream(numbers: list[int]) -> None:
    async def items() -> AsyncGenerator[int, None]:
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


@pytest.mark.parametrize(("key", "expected"), [("jobs_per_s", "20 | **30**"), ("latency_ms", "**20** | 30")])
def test_table_marks_the_best_median(key: str, expected: str) -> None:
    results = Results("", "", {"a": [{key: 900}, {key: 10}, {key: 20}], "b": [{key: 30}]})
    row = Row("work", key, {"A": "a", "B": "b", "C": "not measured"})
    assert table("title", [row], results, ranges=False).endswith(f"| work | {expected} | {DASH} |")


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ({OURS: 40, "a": 20, "b": 30}, "**40** | 30 | b"),
        ({OURS: 10, "a": 30, "b": 20}, "10 | **30** | a"),
        ({}, f"{DASH} | {DASH} | {DASH}"),
    ],
    ids=["ahead", "behind", "not measured"],
)
def test_summary_has_ours_beside_the_best_peer(rates: dict[str, float], expected: str) -> None:
    results = Results("", "", {program: [{"per_s": rate}] for program, rate in rates.items()})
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


@pytest.mark.skipif(sys.platform != "linux", reason="it sets the cores of a process")
def test_local_peer_gets_the_better_of_one_core_and_all_cores() -> None:
    def run() -> dict[str, float]:
        cores = len(os.sched_getaffinity(0))
        return {"threads": 1 / cores, "processes": cores}

    assert best_of_core_counts(run) == {"threads": 1, "processes": len(os.sched_getaffinity(0))}
