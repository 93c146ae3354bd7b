"""The tutorial works as it is written: its files are created and its commands are run, in the order of the page."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r'^```(\w+)(?: title="(.*?)")?\n(.*?)^```$', re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ (.*)\n((?:[^$].*\n)*)", re.MULTILINE)
PROGRAMS = {"python": [], "pytest": ["-m", "pytest"], "casty-trio": ["-m", "casty_trio"]}
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


def arguments_of(command: str) -> list[str]:
    program, *arguments = shlex.split(command)
    return [sys.executable, *PROGRAMS[program], *arguments]


def start_node(command: str, folder: Path, stack: ExitStack) -> subprocess.Popen[str]:
    """Start the node with a free port for its dashboard, and wait until it runs."""
    arguments = arguments_of(re.sub(r":855\d", ":0", command))
    node = stack.enter_context(subprocess.Popen(arguments, cwd=folder, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True))
    stack.callback(node.kill)
    assert node.stdout is not None
    assert any(" runs at " in line for line in node.stdout)
    return node


def check_output(command: str, expected: str, folder: Path) -> None:
    """Run the command. In the expected output, three dots stand for any text."""
    result = subprocess.run(arguments_of(command), cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}"
    assert re.fullmatch(".*".join(map(re.escape, expected.split("..."))), result.stdout, re.DOTALL), result.stdout


@pytest.mark.slow
@pytest.mark.long
def test_commands_of_the_tutorial_print_the_documented_output(tmp_path: Path) -> None:
    nodes: list[subprocess.Popen[str]] = []
    with ExitStack() as stack:
        for language, title, text in BLOCK.findall((ROOT / "docs/tutorial.md").read_text(encoding="utf-8")):
            if language in ("python", "ini"):
                name, _, continued = title.partition(" ")
                with (tmp_path / name).open("a" if continued else "w", encoding="utf-8") as file:
                    file.write(text)
            elif text.startswith("kill -9"):
                nodes[0].kill()
            elif title.startswith("Terminal"):
                nodes.append(start_node(text, tmp_path, stack))
            elif language == "console":
                for command, expected in COMMAND.findall(text):
                    check_output(command, expected, tmp_path)
    assert [node.returncode for node in nodes] == [-9, -9]
