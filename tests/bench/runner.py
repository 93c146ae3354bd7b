"""Runs each program in its own process. In each round, every program runs once.

A program that fails is left out of the following rounds, and its rows report the failure.
"""

import io
import json
import math
import os
import signal
import subprocess
import time
import zipfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.bench.catalog import COMMITS, LOOPS, Program
from tests.bench.programs.measuring import LOOP_VARIABLE

__all__ = ["PACKAGE", "ROOT", "Measured", "ProgramError", "Runner"]

ROOT = Path(__file__).parents[2]
PACKAGE = "casty_trio"
TIMEOUT = 360.0
"""Seconds for one program. The longest ones write a million workflows, which takes minutes on a busy machine."""


class ProgramError(Exception):
    """A program ended without printing its figures."""


def extract_package(commit: str, folder: Path) -> None:
    """Write the package of a commit of this repository into a folder.

    Raises:
        ProgramError: the repository does not have the commit.
    """
    git = subprocess.run(["git", "archive", "--format=zip", commit, PACKAGE], cwd=ROOT, capture_output=True, check=False)
    if git.returncode:
        raise ProgramError(f"commit {commit} needs a clone with the whole history: {git.stderr.decode().strip()}")
    with zipfile.ZipFile(io.BytesIO(git.stdout)) as archive:
        archive.extractall(folder)


@dataclass
class Measured:
    """The figures of each program, one dictionary for each round, and the reasons of failures."""

    figures: dict[Program, list[dict[str, float]]] = field(default_factory=dict)
    failures: dict[Program, str] = field(default_factory=dict)
    rounds: int = 0

    def series(self, program: Program, key: str) -> list[float]:
        """The same figure of all rounds. Empty if the program has failed or does not print it."""
        if program in self.failures:
            return []
        return [figures[key] for figures in self.figures.get(program, []) if key in figures]


class Runner:
    """Runs programs and reads their figures.

    Parameters:
        python: the Python interpreter for the programs.
        checkouts: a folder for other versions of the package, each in a folder with the name of its source. The runner
            adds those of `COMMITS`.
        report_progress: called with a line of text for each program and failure.
    """

    def __init__(self, python: str, checkouts: Path, report_progress: Callable[[str], None]) -> None:
        self._python = python
        self._checkouts = checkouts
        self._report_progress = report_progress

    def machine(self) -> dict[str, Any]:
        """The output of `tests.bench.machine`."""
        return self._run(["-m", "tests.bench.machine"])

    def rounds(self, programs: Sequence[Program], count: int, seconds: float = math.inf) -> Measured:
        """Run all programs in turns, ``count`` times each. No further round starts that would end after ``seconds``."""
        measured, start = Measured(figures={program: [] for program in programs}), time.monotonic()
        for number in range(1, count + 1):
            for program in programs:
                if program not in measured.failures:
                    self._report_progress(f"round {number} of {count}: {program.name}")
                    self._run_once(program, measured)
            measured.rounds = number
            if (time.monotonic() - start) / number * (number + 1) > seconds:
                break
        return measured

    def _run_once(self, program: Program, measured: Measured) -> None:
        try:
            command = ["-m", f"tests.bench.programs.{program.module}", *program.arguments]
            measured.figures[program].append(self._run(command, self._variables(program)))
        except ProgramError as error:
            measured.failures[program] = str(error)
            self._report_progress(f"  failed: {error}")

    def _variables(self, program: Program) -> dict[str, str]:
        """The environment variables that select the event loop and the package of a program."""
        variables: dict[str, str] = {LOOP_VARIABLE: program.source if program.source in LOOPS else "trio"}
        checkout = self._checkouts / program.source
        if program.source in COMMITS and not checkout.exists():
            extract_package(program.source, checkout)
        if checkout.exists():  # with a safe path, the working directory does not come first
            variables |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{checkout}{os.pathsep}{ROOT}"}
        return variables

    def _run(self, command: list[str], variables: Mapping[str, str] | None = None) -> dict[str, Any]:
        # A new session, so that the kill below also ends the processes that the program has started.
        with subprocess.Popen(
            [self._python, *command],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
            env={**os.environ, **(variables or {})},
        ) as process:
            try:
                output, errors = process.communicate(timeout=TIMEOUT)
            except subprocess.TimeoutExpired:
                raise ProgramError(f"no result after {TIMEOUT:g} s") from None
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
        if process.returncode:
            self._report_progress(errors.rstrip())
            last = errors.strip().splitlines()[-1:] or ["no message"]
            raise ProgramError(f"ended with {process.returncode}: {last[0].strip()}")
        result: dict[str, Any] = json.loads(output.splitlines()[-1])
        return result
