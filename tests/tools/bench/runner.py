"""Runs each program in its own process. In each round, every program runs once."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from tests.tools.bench.results import Results

ROOT = Path(__file__).parents[3]
PACKAGE = "casty_trio"

Run = Callable[[], dict[str, float]]


class ProgramError(Exception):
    """A program ended without printing its figures."""


def run_program(program: str, checkout: Path, timeout: float) -> dict[str, float]:
    """Run a program of this checkout with the package of ``checkout``, and return its figures.

    Raises:
        ProgramError: it failed, or needed more than ``timeout`` seconds.
    """
    command = [sys.executable, "-m", *f"tests.tools.bench.programs.{program}".split()]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, PACKAGE).symlink_to(checkout.resolve() / PACKAGE)
        # With a safe path, the working directory does not come first.
        env = os.environ | {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
        with subprocess.Popen(
            command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as process:
            try:
                output, errors = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                kill_with_descendants(process.pid)
                raise ProgramError(f"no result after {timeout:g} s: raise --timeout") from None
    if process.returncode:
        raise ProgramError(f"exit code {process.returncode}\n{errors}")
    try:
        figures: dict[str, float] = json.loads(output.strip().rpartition("\n")[2])
    except ValueError:
        raise ProgramError(f"the last line has no figures\n{output}") from None
    return figures


def best_of_core_counts(run: Run) -> dict[str, float]:
    """Run a program on one core and on all cores, and return the higher of each rate."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})  # the program inherits it
    try:
        on_one_core = run()
    finally:
        os.sched_setaffinity(0, cores)
    return {key: max(rate, on_one_core[key]) for key, rate in run().items()}


def kill_with_descendants(pid: int) -> None:
    root = psutil.Process(pid)
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            process.kill()


def drop_unpaired_runs(groups: Iterable[Sequence[str]], results: Results) -> None:
    """Remove the rounds that only a part of a group has finished, so that the whole group repeats them.

    Otherwise, a continued measurement would divide figures that were measured at different times.
    """
    for group in groups:
        runs_of_group = [results.runs.get(program, []) for program in group]
        finished = min(map(len, runs_of_group), default=0)
        for runs in runs_of_group:
            del runs[finished:]


def take_turns(programs: Mapping[str, Run], rounds: int, results: Results) -> Iterator[str]:
    """Add the missing runs to ``results``, and yield a line of progress after each. A program that fails is not repeated."""
    failed: set[str] = set()
    for number in range(1, rounds + 1):
        for name, run in programs.items():
            runs = results.runs.setdefault(name, [])
            if name in failed or len(runs) >= number:
                continue
            start = time.monotonic()
            try:
                runs.append(run())
            except ProgramError as error:
                failed.add(name)
                yield f"round {number}: {name} failed: {error}"
            else:
                yield f"round {number}: {name} took {time.monotonic() - start:.0f} s"
