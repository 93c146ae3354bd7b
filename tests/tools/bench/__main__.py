"""Runs the benchmarks in turns, and prints their figures.

python -m tests.tools.bench                                    casty_trio alone
python -m tests.tools.bench --only 'local*' --baseline ../old  some programs, also with the package of another checkout
python -m tests.tools.bench --peers --update-docs              all frameworks; writes the figures, the tables and the charts

BENCH_LOOP=asyncio or BENCH_LOOP=uvloop selects another event loop than Trio.
"""

import argparse
import os
import platform
import runpy
import subprocess
import sys
import sysconfig
from dataclasses import replace
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from tests.tools.bench.catalog import GROUPS, LOCAL_PEERS, OUR_PROGRAMS, PROGRAMS
from tests.tools.bench.machine import PACKAGES, installed, processor
from tests.tools.bench.report import PAGE, README, as_text, updated
from tests.tools.bench.results import PUBLISHED, Results, load, save
from tests.tools.bench.runner import PACKAGE, ROOT, Run, best_of_core_counts, drop_unpaired_runs, run_program, take_turns

ROUNDS = 7
"""The default, and the minimum for published figures. With three rounds, a ratio can vary by a factor of two."""


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests.tools.bench", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--peers", action="store_true", help="also measure the other frameworks")
    parser.add_argument("--only", default="*", metavar="PATTERN", help="programs to run (default: all)")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"runs of each program (default: {ROUNDS})")
    parser.add_argument("--timeout", type=float, default=120, help="seconds for one run (default: 120)")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER", help="another checkout to compare with")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save each run here, and continue after the saved rounds")
    parser.add_argument("--update-docs", action="store_true", help="replace the figures of the documentation")
    options = parser.parse_args(arguments)
    known = PROGRAMS if options.peers else OUR_PROGRAMS
    options.programs = [program for program in known if fnmatch(program, options.only)]
    if not options.programs:
        parser.error(f"--only has to match one of: {', '.join(known)}")
    if options.update_docs and options.programs != PROGRAMS:
        parser.error("--update-docs needs all programs: use --peers, without --only")
    if options.update_docs and options.rounds < ROUNDS:
        parser.error(f"--update-docs needs at least {ROUNDS} rounds")
    if options.baseline and not (options.baseline / PACKAGE / "__init__.py").exists():
        parser.error(f"{options.baseline} is not a checkout of {PACKAGE}")
    return options


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def open_results(path: Path | None, rounds: int) -> Results:
    """Start a measurement, or continue the one in a file if its conditions are the same."""
    commit = git("log", "-1", "--format=%h of %cs") + (" with changes" if git("status", "--porcelain", PACKAGE) else "")
    build = "optimised" if "--enable-optimizations" in str(sysconfig.get_config_var("CONFIG_ARGS")) else "unoptimised"
    conditions = (
        f"Each figure is the median of {rounds} runs, at commit {commit}, with an {build} Python "
        f"{platform.python_version()}.\nAll processes shared {os.cpu_count()} cores ({processor()}) on {platform.system()}."
    )
    versions = ", ".join(f"{package} {version}" for package in PACKAGES if (version := installed(package)))
    results = load(path) if path and path.exists() else Results(conditions, versions)
    if (results.conditions, results.versions) != (conditions, versions):
        sys.exit(f"{path} was measured under other conditions: delete it, or name another file")
    return results


def publish(results: Results) -> None:
    """Replace the published figures, and write the pages and the charts."""
    save(results, PUBLISHED)
    for page in (README, PAGE):
        page.write_text(updated(page, results), encoding="utf-8")
    runpy.run_module("tests.tools.pictures")


def main() -> None:
    options = parse(sys.argv[1:])
    programs: dict[str, Run] = {}
    for program in options.programs:
        programs[program] = partial(run_program, program, ROOT, options.timeout)
        if program in LOCAL_PEERS:
            programs[program] = partial(best_of_core_counts, programs[program])
        if options.baseline and program in OUR_PROGRAMS:
            programs[f"{program} (baseline)"] = partial(run_program, program, options.baseline, options.timeout)
    results = open_results(options.json, options.rounds)
    drop_unpaired_runs([[program for program in group if program in programs] for group in GROUPS], results)
    for progress in take_turns(programs, options.rounds, results):
        print(progress, file=sys.stderr)
        if options.json:
            save(results, options.json)
    print(as_text(results))
    complete = {program: runs for program, runs in results.runs.items() if len(runs) == options.rounds}
    if options.update_docs:
        publish(replace(results, runs=complete))
    if failed := [program for program in programs if program not in complete]:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
