"""Calculations and tables of the benchmarks, with fixed numbers instead of measurements."""

import dataclasses
from pathlib import Path
from typing import get_args

import pytest

from tests.bench import results as results_module
from tests.bench.catalog import COMMITS, LOOPS, PROGRAMS, ROWS, Source, programs_of, select, with_baseline
from tests.bench.report import (
    CLUSTER_END,
    CLUSTER_START,
    CROWD_END,
    CROWD_START,
    END,
    PAGE,
    README,
    START,
    as_markdown,
    as_text,
    between,
    readme_table,
    update_page,
)
from tests.bench.results import Part, Results, RowResult, collect, load, save, stored_runs
from tests.bench.runner import Measured
from tests.bench.summary import Ratio, Spread, ratio, spread

SERIES: dict[Source, list[float]] = {
    "casty_trio": [60_000.0, 50_000.0, 55_000.0],
    "limit": [100_000.0, 100_000.0, 50_000.0],
    "xoscar": [11_000.0, 11_000.0, 11_000.0],
}
MACHINE = {
    "python": "3.13.0",
    "system": "Linux 6",
    "cores": 2,
    "load": [0.5, 0.4, 0.3],
    "processor": "a processor",
    "packages": {"trio": "0.35.0", "pykka": None, "xoscar": "0.12.2"},
}


@pytest.fixture
def results() -> Results:
    rows = [
        RowResult("ask", "local ask", "/s", 0.80, SERIES, {}),
        RowResult("client_ask", "client ask", "/s", 0.75, {}, {"casty_trio": "ended with 1: no cluster"}),
        RowResult("memory", "memory", "KiB", 1.25, {"casty_trio": [6.0], "limit": [5.0]}, {}),
    ]
    return Results("2025-01-02T03:04:05+00:00", MACHINE, 3, rows)


def test_spread_has_median_least_and_greatest_figure() -> None:
    assert spread([4.0, 1.0, 2.0, 3.0]) == Spread(2.5, 1.0, 4.0)
    with pytest.raises(ValueError, match="no figures"):
        spread([])


def test_ratio_compares_medians_and_single_rounds() -> None:
    assert ratio(SERIES["casty_trio"], SERIES["limit"]) == Ratio(0.55, Spread(0.6, 0.5, 1.1))
    with pytest.raises(ValueError, match="2 rounds are compared with 1"):
        ratio([1.0, 2.0], [1.0])


def test_goal_is_a_minimum_for_rates_and_a_maximum_for_memory(results: Results) -> None:
    ask, client, memory = results.rows
    assert (ask.reached, client.reached, memory.reached) == (False, None, True)
    assert dataclasses.replace(ask, goal=0.55).reached
    assert dataclasses.replace(memory, goal=1.19).reached is False


def test_patterns_select_rows() -> None:
    assert [row.name for row in select(["tell*", "ask"])] == ["tell", "tell_async", "tell_annotated", "ask"]
    assert select([]) == list(ROWS)
    with pytest.raises(ValueError, match="no row is called 'nonsense'"):
        select(["nonsense"])


def test_every_program_belongs_to_a_row() -> None:
    assert [program for program in programs_of(ROWS) if program.source not in LOOPS + COMMITS] == list(PROGRAMS)
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert all("casty_trio" in row.figures for row in ROWS)


def test_variants_of_a_program_run_right_after_it() -> None:
    rows = [with_baseline(row) for row in select(["loops_client_ask"])]
    assert [program.name for program in programs_of(rows)] == [
        "casty_trio client trio",
        "baseline client trio",
        "asyncio client asyncio",
        "uvloop client uvloop",
        "limit limit_remote",
    ]


def test_table_of_event_loops_has_the_ratios_to_trio(results: Results) -> None:
    row = RowResult("loops_ask", "ask", "/s", None, {"casty_trio": [2_000.0], "asyncio": [1_500.0]}, {})
    table = as_markdown(dataclasses.replace(results, rows=[row]), "loops")
    assert table.endswith("| 1.50 k/s (1.50..1.50) | 0.75 (0.75..0.75..0.75) | - | - |")


def test_table_of_calls_has_the_rates_of_the_other_frameworks(results: Results) -> None:
    row = RowResult("peers_call_sqlite", "call", "/s", 0.8, {"casty_trio": [2_000.0], "dbos": [70.4]}, {})
    table = as_markdown(dataclasses.replace(results, rows=[row]), "calls")
    assert "| casty | Restate | DBOS | Temporal | Ray, not durable |" in table
    assert table.endswith("| at least 0.80 | - | - | 70/s (70..70) | - | - |")


def test_table_of_workflows_has_the_ratios_to_the_other_frameworks(results: Results) -> None:
    row = RowResult("peers_workflow", "workflow", "/s", None, {"casty_trio": [300.0], "dbos": [200.0]}, {})
    table = as_markdown(dataclasses.replace(results, rows=[row]), "workflows")
    assert "| Restate | to Restate | DBOS | to DBOS |" in table
    assert "| - | - | 200/s (200..200) | 1.50 " in table


def test_table_of_queues_has_a_column_for_each_queue(results: Results) -> None:
    row = RowResult("peers_jobs_tuned", "jobs", "/s", None, {"casty_trio": [300.0], "celery": [200.0]}, {})
    table = as_markdown(dataclasses.replace(results, rows=[row]), "queues")
    assert "| casty_trio | Celery with Redis | Procrastinate | PgQueuer | DBOS |" in table
    assert table.endswith("| 300/s (300..300) | 200/s (200..200) | - | - | - |")


def test_readme_marks_the_highest_rate_and_the_shortest_time(results: Results) -> None:
    rates = RowResult("peers_jobs_tuned", "", "/s", None, {"casty_trio": [1.0, 1200.0, 1300.0], "celery": [900.0] * 3}, {})
    times = RowResult("peers_jobs_uneven", "", "times", None, {"casty_trio": [1.1] * 3, "celery": [1.0] * 3}, {})
    assert readme_table(dataclasses.replace(results, rows=[rates, times])).splitlines()[2:] == [
        "| Jobs per second | **1 200** | 900 | not measured | not measured |",
        "| Uneven jobs, times the ideal | 1.10 | **1.00** | not measured | not measured |",
    ]


def test_readme_contains_the_newest_stored_run_of_the_queues() -> None:
    for run in stored_runs("queues")[:1]:
        assert readme_table(run) in README.read_text(encoding="utf-8")


def test_table_of_goals_has_the_ratio_to_the_base_of_each_row(results: Results) -> None:
    [row] = select(["peers_goal_large_read"])
    ours, earlier = (figure.program for figure in row.figures.values())
    measured = Measured({ours: [{"read_per_s": 90.0}], earlier: [{"read_per_s": 30.0}]})
    table = as_markdown(dataclasses.replace(results, rows=[collect(row, measured)]), "goals")
    assert table.endswith("| commit f167fcea | 30/s (30..30) | 3.00 (3.00..3.00..3.00) | at least 3.50 | no |")


def test_failed_program_has_a_reason_and_no_figures() -> None:
    [row] = select(["ask"])
    ours, limit = row.figures["casty_trio"].program, row.figures["limit"].program
    measured = Measured({ours: [{"ask_per_s": 2.0}], limit: [{"ask_per_s": 4.0}]}, {limit: "ended with 1"})
    result = collect(row, measured)
    assert result.series == {"casty_trio": [2.0]}
    assert result.failures == {"limit": "ended with 1"}
    assert result.ratio("limit") is None
    incomplete = collect(row, Measured({ours: [{}]}))
    assert incomplete.failures == {"casty_trio": "casty_trio local messages plain does not print ask_per_s"}


def test_saved_run_can_be_loaded(results: Results, tmp_path: Path) -> None:
    save(results, tmp_path / "run.json")
    assert load(tmp_path / "run.json") == results


def test_text_lists_figures_failures_and_missed_goals(results: Results) -> None:
    text = as_text(results)
    assert "55.0 k/s (50.0..60.0)" in text
    assert "0.55 (0.50..0.60..1.10)" in text
    assert "pykka is not installed." in text
    assert "client_ask: casty_trio failed: ended with 1: no cluster" in text
    assert "ask: not as promised in this run." in text


def test_update_changes_only_the_text_between_the_comments(results: Results, tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"before\n{START}\nold\n{END}\nafter\n", encoding="utf-8")
    for _ in range(2):  # the second update changes nothing
        update_page(page, [results, results])
        table = as_markdown(results)
        assert page.read_text(encoding="utf-8") == f"before\n{START}\n\n{table}\n\n{table}\n\n{END}\nafter\n"
    page.write_text("no comments", encoding="utf-8")
    with pytest.raises(ValueError, match="does not have the lines"):
        update_page(page, [results])


def test_cluster_rows_have_their_own_file_and_table(
    results: Results, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run of these rows alone must not replace the stored runs of other rows."""
    monkeypatch.setattr(results_module, "RUNS", tmp_path)
    row = RowResult("cluster_idle_bytes", "idle", "B/s", None, {"casty_trio": [512.4, 80.0]}, {})
    cluster = dataclasses.replace(results, rows=[row])
    assert results_module.store_run(cluster) == ["cluster"]
    assert [path.name for path in tmp_path.iterdir()] == ["cluster-3.13.json"]
    assert stored_runs("cluster") == [cluster]
    assert results_module.store_run(dataclasses.replace(results, rows=[*results.rows, row])) == ["python", "cluster"]
    assert stored_runs() == [results]
    page = tmp_path / "page.md"
    page.write_text(f"before\n{CLUSTER_START}\n{CLUSTER_END}\nafter\n", encoding="utf-8")
    update_page(page, [cluster], "cluster")
    assert "| idle | 296 B/s (80.00..512) |\n\n" in page.read_text(encoding="utf-8")


def test_rows_of_many_clients_have_their_own_file_and_table(
    results: Results, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results_module, "RUNS", tmp_path)
    row = RowResult("crowd_memory", "a client", "KiB", None, {"casty_trio": [24.0, 26.0]}, {})
    crowd = dataclasses.replace(results, rows=[row])
    assert results_module.store_run(crowd) == ["crowd"]
    assert stored_runs("crowd") == [crowd]
    page = tmp_path / "page.md"
    page.write_text(f"before\n{CROWD_START}\n{CROWD_END}\nafter\n", encoding="utf-8")
    update_page(page, [crowd], "crowd")
    assert "| a client | 25.00 KiB (24.00..26.00) |\n\n" in page.read_text(encoding="utf-8")


def test_page_contains_the_tables_of_the_stored_runs() -> None:
    assert stored_runs()
    assert between(stored_runs()) in PAGE.read_text(encoding="utf-8")
    for part in get_args(Part):
        for run in stored_runs(part):
            assert as_markdown(run, part) in PAGE.read_text(encoding="utf-8")
