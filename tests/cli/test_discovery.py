"""Command-line options from variables, and nodes and commands that find each other by a discovery."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from casty_trio._cli.commands import main
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio._cli.option_parser import OptionParser
from tests.helpers.shared_resources import reserve_port
from tests.wire.discovery.azurite import azure_tables, connection_string_of

ROOT = Path(__file__).parents[2]
SIZE = 5
NODE_WITHOUT_SECRET = ("node", "--system", "shop", "--host", "192.0.2.1")
"""A command that ends in any case: after it has checked its options, it refuses to listen without a secret."""


def test_options_are_read_from_arguments_and_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CASTY_HOST", "variable")
    monkeypatch.setenv("CASTY_NODE_ID", "variable")
    monkeypatch.setenv("CASTY_SEED", "one, two")
    monkeypatch.setenv("CASTY_INSECURE", "true")
    monkeypatch.setenv("CASTY_JSON", "false")
    parser = OptionParser()
    for name in ("--host", "--node-id"):
        parser.add_argument(name, required=True)
    parser.add_argument("--seed", action="append", default=[])
    for name in ("--insecure", "--json"):
        parser.add_argument(name, action="store_true")
    options = parser.parse_args(["--node-id", "line"])
    assert (options.host, options.node_id, options.seed) == ("variable", "line", ["one", "two"])
    assert (options.insecure, options.json) == (True, False)


def test_option_on_the_command_line_replaces_the_variable_of_its_alternative(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CASTY_DISCOVERY", "variable")
    parser = OptionParser()
    alternatives = parser.add_mutually_exclusive_group()
    alternatives.add_argument("--discovery")
    alternatives.add_argument("--contact")
    options = parser.parse_args(["--contact", "line"])
    assert (options.contact, options.discovery) == ("line", None)


def test_variable_of_a_flag_is_true_or_false(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("CASTY_INSECURE", "no")
    assert main(NODE_WITHOUT_SECRET) == 1
    assert "CASTY_INSECURE is on or off: write true or false, not 'no'" in capsys.readouterr().err


def test_spaces_around_a_variable_and_a_comma_at_its_end_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CASTY_HOST", " a ")
    monkeypatch.setenv("CASTY_SEED", "one, two,\r")
    parser = OptionParser()
    parser.add_argument("--host")
    parser.add_argument("--seed", action="append", default=[])
    assert vars(parser.parse_args([])) == {"host": "a", "seed": ["one", "two"]}


def test_variable_in_quotes_is_refused(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("CASTY_ROLE", '"web,mail"')
    assert main(NODE_WITHOUT_SECRET) == 1
    assert "CASTY_ROLE starts with a quotation mark" in capsys.readouterr().err


def test_error_names_the_variable_with_a_wrong_value(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kubernetes sets this one for a service with the name ``casty``."""
    monkeypatch.setenv("CASTY_PORT", "tcp://10.0.0.1:25520")
    with pytest.raises(SystemExit):
        main(NODE_WITHOUT_SECRET)
    assert "error: CASTY_PORT: invalid int value: 'tcp://10.0.0.1:25520'" in capsys.readouterr().err


def test_error_names_the_option_with_a_wrong_value_on_the_command_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CASTY_PORT", "1")
    with pytest.raises(SystemExit):
        main([*NODE_WITHOUT_SECRET, "--port", "x"])
    assert "error: argument --port: invalid int value: 'x'" in capsys.readouterr().err


def test_discover_prints_what_a_look_up_finds(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP", "10.0.0.1,[::1]:7")
    assert main(["discover", "environment:SHOP?port=5"]) == 0
    assert capsys.readouterr().out == "10.0.0.1:5\n[::1]:7\n"
    assert main(["discover", "environment:SHOP", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["nodes"][1] == {"host": "::1", "port": 7}
    monkeypatch.setenv("CASTY_DISCOVERY", "environment:NOTHING")
    assert main(["discover"]) == 1
    assert main(["node", "--system", "shop"]) == 1
    assert "--discovery needs --required-quorum" in capsys.readouterr().err
    assert main(["discover", "environment:SHOP?ports=5"]) == 1
    assert "environment:SHOP has no option 'ports'" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["CASTY_SEED", "CASTY_DISCOVERY"])
def test_node_refuses_empty_seeds(name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "")
    assert main(NODE_WITHOUT_SECRET) == 1
    assert "the seeds are empty" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["CASTY_SEED", "CASTY_ROLE"])
def test_node_refuses_misspelled_variables(
    name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"{name}S", "10.0.0.1")
    assert main(NODE_WITHOUT_SECRET) == 1
    assert f"{name}S is not an option: write {name}" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments", [("--seed", "10.0.0.1:1"), ("--discovery", "environment:CASTY_SEEDS", "--required-quorum", "2")]
)
def test_node_with_seeds_ignores_such_variables(
    arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CASTY_SEED", "")
    monkeypatch.setenv("CASTY_SEEDS", "10.0.0.1")
    assert main([*NODE_WITHOUT_SECRET, *arguments]) == 1
    assert "write --insecure if" in capsys.readouterr().err


def start_nodes(stack: ExitStack, generation: str, delay: float) -> list[subprocess.Popen[str]]:
    """Start nodes one after the other. They find each other only by the table."""
    nodes: list[subprocess.Popen[str]] = []
    for number in range(SIZE):
        options = ["--port", "0", "--node-id", f"{generation}-{number}", "--required-quorum", "3"]
        options += ["--loop", LOOPS[number % len(LOOPS)]]
        command = [sys.executable, "-m", "casty_trio", "node", *options]
        node = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        nodes.append(stack.enter_context(node))
        stack.callback(node.kill)
        time.sleep(delay)  # the test is about nodes that start at different times
    return nodes


def wait_until_ready(nodes: list[subprocess.Popen[str]]) -> None:
    """Wait until each node belongs to a cluster of at least three nodes."""
    for node in nodes:
        assert node.stdout is not None
        assert "runs at" in node.stdout.readline()


@pytest.mark.servers
def test_nodes_and_a_client_find_each_other_by_an_azure_table(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    port = reserve_port()
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection_string_of(port))
    monkeypatch.setenv("CASTY_SYSTEM", "shop")
    monkeypatch.setenv("CASTY_DISCOVERY", "azure:shop?renew_every=5")
    monkeypatch.setenv("PYTHONPATH", os.fspath(ROOT))

    def members() -> list[str]:
        """The members that a client lists."""
        assert main(["members", "--json", "--timeout", "20"]) == 0
        return sorted(member["node_id"] for member in json.loads(capsys.readouterr().out)["members"])

    with ExitStack() as stack:
        nodes = start_nodes(stack, "first", 0.0)
        stack.enter_context(azure_tables(port))  # the first look-ups fail, because the service starts later
        wait_until_ready(nodes)
        assert members() == [f"first-{number}" for number in range(SIZE)]
        for node in nodes:  # the rows of killed nodes remain in the table
            node.kill()
        wait_until_ready(start_nodes(stack, "second", 0.4))
        assert members() == [f"second-{number}" for number in range(SIZE)]
