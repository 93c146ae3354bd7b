"""``--help`` lists each command in a group, and each command says what it does."""

import argparse
import re
from collections.abc import Iterator

import pytest

from casty_trio._cli.commands import _parser, main


def output_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit):
        main(arguments)
    return "".join(capsys.readouterr())


def listed_commands(capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    groups = output_of(capsys, "--help").partition("run nodes:")[2]
    return dict(re.findall(r"^  ([\w-]+(?: \w+)?)  +(.+)$", groups, re.MULTILINE))


def test_each_command_is_in_a_group(capsys: pytest.CaptureFixture[str]) -> None:
    choices = re.findall(r"\(choose from (.+)\)", output_of(capsys, "no-such-command"))[0]
    assert set(listed_commands(capsys)) == {name.strip("'") for name in choices.split(", ")}


def test_help_of_each_command_says_what_it_does(capsys: pytest.CaptureFixture[str]) -> None:
    nested = {"state ls": "print the actors and workflows of the store", "cert ca": "create a certificate authority"}
    for name, summary in (listed_commands(capsys) | nested).items():
        assert summary in " ".join(output_of(capsys, *name.split(), "--help").split())


def parsers_in(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from parsers_in(command)


def test_each_argument_has_a_help() -> None:
    actions = [(parser.prog, action) for parser in parsers_in(_parser()) for action in parser._actions]
    assert [(command, action.dest) for command, action in actions if not action.help] == []


def test_each_option_of_node_is_in_a_group_with_a_subject(capsys: pytest.CaptureFixture[str]) -> None:
    ungrouped = output_of(capsys, "node", "--help").partition("\noptions:\n")[2].partition("\n\n")[0]
    assert re.findall(r"--[\w-]+", ungrouped) == ["--help"]
