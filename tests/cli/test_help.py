"""``--help`` lists each command in a group, and each command says what it does."""

import re

import pytest

from casty_trio._cli.commands import main


def output_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit):
        main(arguments)
    return "".join(capsys.readouterr())


def listed_commands(capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    groups = output_of(capsys, "--help").partition("run nodes:")[2]
    return dict(re.findall(r"^  (\w+(?: \w+)?)  +(.+)$", groups, re.MULTILINE))


def test_each_command_is_in_a_group(capsys: pytest.CaptureFixture[str]) -> None:
    choices = re.findall(r"\(choose from (.+)\)", output_of(capsys, "no-such-command"))[0]
    assert set(listed_commands(capsys)) == {name.strip("'") for name in choices.split(", ")}


def test_help_of_each_command_says_what_it_does(capsys: pytest.CaptureFixture[str]) -> None:
    nested = {"state ls": "print the actors and workflows of the store", "cert ca": "create an authority"}
    for name, summary in (listed_commands(capsys) | nested).items():
        assert summary in " ".join(output_of(capsys, *name.split(), "--help").split())
