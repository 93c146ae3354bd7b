"""Durable programs in the README and in docs/persistence.md, with restarts and killed nodes (D3)."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from casty_trio import SqliteStore, StateClaim, StateCommit, StoredMessage
from tests.docs.blocks import blocks
from tests.persistence.postgres import new_database
from tests.run_program import run_program

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_cart_of_the_readme_keeps_its_state_after_a_restart(tmp_path: Path) -> None:
    """D3, with `SqliteStore`."""
    [code] = [block.code for block in blocks(ROOT / "README.md") if "shop.db" in block.code]
    program = tmp_path / "program.py"
    program.write_text(code, encoding="utf-8")
    assert [run_program(program) for _ in range(2)] == ["user-1 pays 42\n", "user-1 pays 84\n"]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("store", ["SqliteStore", "PostgresStore"])
def test_cart_keeps_confirmed_items_when_nodes_are_killed(store: str, tmp_path: Path) -> None:
    """D3, with three nodes."""
    found = [block.code for block in blocks(ROOT / "docs/persistence.md")]
    [code] = [code for code in found if "ClusteredActorSystem(" in code and "AddItem" in code]
    [client] = [code for code in found if "from shop import" in code]
    location = "shop.db" if store == "SqliteStore" else new_database()
    code, client = code.replace("shop.db", location), client.replace("shop.db", location)
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "shop.py"], cwd=tmp_path, env=environment)

    def command(name: str, *arguments: str) -> str:
        line = [sys.executable, "-m", "casty_trio", name, *arguments, "--json", "--system", "shop"]
        line += ["--store", location, "--timeout", "60"]
        return subprocess.run(line, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, check=True, text=True).stdout

    def wait_for_three() -> None:
        statuses: list[str] = []
        while statuses != ["up"] * 3:
            time.sleep(1)
            statuses = [member["status"] for member in json.loads(command("members"))["members"]]

    with ExitStack() as stack:
        (tmp_path / "shop.py").write_text(code, encoding="utf-8")
        (tmp_path / "customer.py").write_text(client.replace('"ann"', '"bob"'), encoding="utf-8")
        nodes = [start() for _ in range(3)]
        stack.callback(lambda: [node.kill() or node.wait() for node in nodes])  # type: ignore[func-returns-value]
        wait_for_three()
        run = [sys.executable, "-u", "customer.py"]
        customer = stack.enter_context(
            subprocess.Popen(run, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(customer.kill)
        assert customer.stdout is not None
        assert customer.stdout.readline() == "1 books\n"
        for number in range(2):
            wait_for_three()
            nodes[number].kill()
            nodes[number].wait()
            cart = command("ask", "cart/ann", "shop:AddItem", f'{{"item": "{number}"}}')
            assert json.loads(cart) == {"items": [str(each) for each in range(number + 1)]}
            nodes[number] = start()
        customer.kill()
        *printed, _ = customer.stdout.read().split("\n")  # the last line may be incomplete
        assert printed == [f"{number} books" for number in range(2, len(printed) + 2)]


async def test_documented_statements_turn_a_singleton_into_an_entity(tmp_path: Path) -> None:
    [statements] = re.findall(
        r"^```sql\n(UPDATE.*?)^```", (ROOT / "docs/persistence.md").read_text(encoding="utf-8"), re.M | re.S
    )
    claim, store = StateClaim("", "tickets", 1), SqliteStore(tmp_path / "shop.db")
    timer = StoredMessage("", "tickets", b"close", "timer", 0.0)

    async def read(kind: str) -> list[object]:
        events = [event.event for event in await store.replay(kind, "tickets", 0, 10)]
        messages = [message.message for message in await store.messages([(kind, "tickets")], 10)]
        return [await store.read(kind, "tickets"), events, messages]

    await store.open()
    await store.claim([claim])
    content = StateCommit(claim, 1, 1, b"7", 1, events=(b"drawn",), tags=((),), messages=(timer,))
    assert await store.commit([content]) == [True]
    before = await read("")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.executescript(statements)
    assert await read("office") == before
    assert await read("") == [None, [], []]
    await store.close()


async def test_documented_statement_deletes_only_the_rows_of_deleted_actors(tmp_path: Path) -> None:
    [statement] = re.findall(
        r"^```sql\n(DELETE FROM casty_entity\n.*?)^```",
        (ROOT / "docs/persistence.md").read_text(encoding="utf-8"),
        re.M | re.S,
    )
    store = SqliteStore(tmp_path / "shop.db")
    deleted, stored, with_events = [StateClaim("cart", each, 1) for each in ("deleted", "stored", "with events")]
    await store.open()
    await store.claim([deleted, stored, with_events])
    commits = [
        StateCommit(deleted, 2, 1, None, 2),
        StateCommit(stored, 1, 1, b"tea", 1),
        StateCommit(with_events, 1, 1, events=(b"paid",), tags=((),)),
    ]
    assert all(await store.commit(commits))
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.executescript(statement)
        assert database.execute("SELECT id FROM casty_entity ORDER BY id").fetchall() == [("stored",), ("with events",)]
    [state] = await store.claim([StateClaim("cart", "deleted", 2)])
    assert state is not None
    assert state.revision == 0
    await store.close()
