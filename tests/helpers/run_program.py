"""Runs a program in its own process, as a user would, and returns its output."""

import os
import re
import subprocess
import sys
from pathlib import Path

TIMEOUT = 100.0  # seconds; most programs take a few

# These libraries import and prepare much at their first use. On a busy machine, that takes long enough for a warning.
AGENT_LIBRARIES = re.compile(r"^from (pydantic_ai|agents|langgraph)\b", re.MULTILINE)
BRIEF_BLOCK = re.compile(r"^.*the event loop has been blocked for \d\.\d s.*\n", re.MULTILINE)

TRACEBACK = r"(?:Traceback .*\n(?: .*\n)+.*\n|(?: .*\n)+)"
CHAINED = rf"{TRACEBACK}(?:\n(?:The above|During handling).*\n\n{TRACEBACK})*"
DECLINED = re.compile(rf"^.*: failed after [\d.]+ s: (?!\S*StepFailedError).*\n{CHAINED}", re.MULTILINE)


def without_declined_workflows(log: str) -> str:
    """Remove the records of the workflows that a program has ended on purpose, with its own `ApplicationError`."""
    return DECLINED.sub("", log)


def run_program(program: Path, *arguments: str, timeout: float = TIMEOUT) -> str:
    """Run a Python file to its end. Fails if it has an error, hangs, or writes to standard error."""
    command = [sys.executable, "-W", "error", str(program), *arguments]
    environment = {**os.environ, "PYTHONIOENCODING": "utf-8", "PYTHONUNBUFFERED": "1"}
    # A new session, so that the kill below also ends the processes that the program has started.
    with subprocess.Popen(
        command,
        cwd=program.parent,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        start_new_session=True,
    ) as process:
        try:
            output, errors = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, 9)
            output, errors = process.communicate()
            raise AssertionError(f"{program.name} hangs.\n{output}\n{errors}") from None
    assert process.returncode == 0, f"{program.name} ended with {process.returncode}.\n{output}\n{errors}"
    if AGENT_LIBRARIES.search(program.read_text(encoding="utf-8")):
        errors = BRIEF_BLOCK.sub("", errors)
    assert without_declined_workflows(errors) == "", f"{program.name} writes errors.\n{errors}"
    return output


def run_tests_of_a_user(folder: Path) -> str:
    """Run pytest in a folder, with pytest-trio and without our settings, and return its output."""
    # With nox, the folder can be inside the repository. An empty file keeps pytest from reading our settings there.
    (folder / "pytest.ini").touch()
    # The other installed plugins are not needed, and importing them takes longer than the tests.
    # The options of the outer run must not select among these tests.
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_trio.plugin", "-p", "_casty_trio_pytest"]
    result = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stdout
    return result.stdout
