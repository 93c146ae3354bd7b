"""Runs the benchmarks of casty_trio, the limits, and other frameworks in turns.

python -m tests.bench --quick                         two rounds, a few minutes at most
python -m tests.bench --json run.json                 seven rounds
python -m tests.bench --rows 'tell*' ask --rounds 15  selected rows, fifteen rounds
python -m tests.bench --rows 'loops*' --minutes 5     Trio, asyncio and uvloop, as many rounds as fit
python -m tests.bench --baseline /path/to/checkout    also with the package of another checkout, to see a change
python -m tests.bench --python /path/to/python        with another Python, which has the packages installed
python -m tests.bench --update-docs run.json          store the run, and write all stored runs into the documentation
"""

import argparse
import math
import sys
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from tests.bench.catalog import OPTIONAL_PACKAGES, Row, programs_of, select, with_baseline
from tests.bench.report import PAGE, as_text, update_page, update_readme
from tests.bench.results import Results, collect, load, save, store_run, stored_runs
from tests.bench.runner import PACKAGE, Runner

ROUNDS = 7
QUICK_ROUNDS = 2


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests.bench", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--quick", action="store_true", help=f"{QUICK_ROUNDS} rounds only")
    parser.add_argument("--rounds", type=int, help=f"number of rounds (default: {ROUNDS})")
    parser.add_argument("--rows", nargs="+", default=[], metavar="PATTERN", help="rows to measure (default: all)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="time after which the last round should end")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER", help="another checkout to compare with, on Trio")
    parser.add_argument("--python", default=sys.executable, help="Python that runs the programs (default: this one)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write figures, spreads and ratios into this file")
    parser.add_argument(
        "--update-docs", nargs="*", type=Path, metavar="FILE", help="write these runs, or the new one, into the docs"
    )
    options = parser.parse_args(arguments)
    try:
        options.rows = select(options.rows)
    except ValueError as error:
        parser.error(str(error))
    if options.baseline is not None:
        if not (options.baseline / PACKAGE / "__init__.py").exists():
            parser.error(f"{options.baseline} is no checkout of {PACKAGE}")
        options.rows = [with_baseline(row) for row in options.rows]
    return options


def print_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def measure(rows: Sequence[Row], runner: Runner, rounds: int, seconds: float) -> Results:
    """Run the programs of these rows. Programs whose package is missing are left out."""
    machine = runner.machine()
    missing = {source for source, package in OPTIONAL_PACKAGES.items() if not machine["packages"][package]}
    measured = runner.rounds([program for program in programs_of(rows) if program.source not in missing], rounds, seconds)
    return Results(
        when=datetime.now(UTC).isoformat(timespec="seconds"),
        machine=machine,
        rounds=measured.rounds,
        rows=[collect(row, measured) for row in rows],
    )


def publish(runs: Sequence[Results]) -> None:
    """Store the runs, one for each Python version, and update the parts of the page that contain them."""
    for part in dict.fromkeys(part for run in runs for part in store_run(run)):
        update_page(PAGE, stored_runs(part), part)
        if part == "queues":
            update_readme(stored_runs(part)[0])


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    if options.update_docs:
        publish([load(path) for path in options.update_docs])
        return 0
    rounds = options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS)
    with tempfile.TemporaryDirectory() as checkouts:
        if options.baseline is not None:  # only its package, because the programs have to be the same
            Path(checkouts, "baseline").mkdir()
            Path(checkouts, "baseline", PACKAGE).symlink_to(options.baseline.resolve() / PACKAGE)
        runner = Runner(options.python, Path(checkouts), print_progress)
        results = measure(options.rows, runner, rounds, 60 * options.minutes)
    print(as_text(results))
    if options.json:
        save(results, options.json)
    if options.update_docs is not None:
        publish([results])
    return int(any(row.failures for row in results.rows))


if __name__ == "__main__":
    sys.exit(main())
