"""Commands whose output has an encoding other than UTF-8, as pipes and files have on Windows."""

import io
import json
from contextlib import redirect_stdout
from unittest.mock import patch

import pytest
import trio

from casty_trio import ClusteredActorSystem, Entity
from casty_trio._cli.cluster.sending import _format_reply
from casty_trio._cli.commands import main

CITY = "Łódź🏙"


class Resident(Entity[str]):
    async def move(self, city: str) -> None:
        self.state = city


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = str(tmp_path_factory.mktemp("encodings") / "shop.db")

    async def fill() -> None:
        async with ClusteredActorSystem("shop", store=path) as system:
            system.serve(Resident)
            await system.entity(Resident, CITY).move(CITY)
            await system.entity(Resident, "eve").move("a\x9b31m\u202e")

    trio.run(fill)
    return path


def output_of(encoding: str, *arguments: str) -> bytes:
    output = io.BytesIO()
    with io.TextIOWrapper(output, encoding) as stream, redirect_stdout(stream):
        assert main(arguments) == 0
        return output.getvalue()


@pytest.mark.parametrize(("encoding", "expected"), [("utf-8", CITY), ("cp1252", r"\u0141ód\u017a\U0001f3d9")])
def test_only_characters_that_the_encoding_lacks_are_escaped(store: str, encoding: str, expected: str) -> None:
    assert expected in output_of(encoding, "state", "show", store, f"Resident/{CITY}").decode(encoding)


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "ascii"])
def test_json_can_always_be_read_as_utf8(store: str, encoding: str) -> None:
    states = json.loads(output_of(encoding, "state", "ls", store, "--json").decode())["states"]
    assert [state["id"] for state in states] == ["eve", CITY]


def test_control_characters_of_a_state_are_escaped(store: str) -> None:
    assert rb"a\x9b31m\u202e" in output_of("utf-8", "state", "show", store, "Resident/eve")


def test_control_characters_of_an_error_are_escaped(store: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["state", "show", store, "Resident/\x1b[31m"]) == 1
    assert r"no state of Resident/\x1b[31m" in capsys.readouterr().err


@pytest.mark.parametrize(("is_terminal", "expected"), [(True, "a\\x1b[31m\nb"), (False, "a\x1b[31m\nb")])
def test_reply_of_ask_is_escaped_only_for_a_terminal(is_terminal: bool, expected: str) -> None:
    with patch("sys.stdout", isatty=lambda: is_terminal):
        assert _format_reply("a\x1b[31m\nb", as_json=False) == expected
