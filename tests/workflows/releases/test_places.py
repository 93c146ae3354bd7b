"""W13: each change of a class in each place that stores it, on real stores."""

import json
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import anyio
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio._cli.commands import main
from casty_trio.errors import CastyError, StateVersionError
from casty_trio.sql import Outbox
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.real_processes import until
from tests.stores.postgres import postgres_server, query
from tests.workflows.releases.shop import PLACES, RESULTS, RUNS, Shop, fields_of


class Change(NamedTuple):
    before: str
    after: str
    sent: dict[str, int]
    arrives: dict[str, int | None]
    waiting: frozenset[str] | set[str] = frozenset()
    reason: str = ""


NEWER = "releases:Order was stored in version 2, and this program knows 1: update this node"

CHANGES = {
    "added": Change("first", "added", {"count": 12}, {"count": 12, "only": None}),
    "removed": Change("added", "removed", {"count": 12, "only": 5}, {"count": 12}),
    "renamed": Change("first", "renamed", {"count": 12}, {"quantity": 12}),
    "unit": Change("first", "grams", {"count": 12}, {"count": 12_000}),
    "stricter": Change("lax", "strict", {"count": 12}, {"count": 12}, {"job", "queued", "schedule"}, "count is not valid"),
    "rollback-default": Change("added", "first", {"count": 12}, {"count": 12}),
    "rollback-field": Change(
        "added", "first", {"count": 12, "only": 5}, {"count": 12}, PLACES - RESULTS, "removed_fields=['only']"
    ),
    "rollback-unit": Change("grams", "first", {"count": 12}, {}, PLACES, NEWER),
}


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    with postgres_server(fsync=False) as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "shop.db")
    server = request.getfixturevalue("server")
    name = f"shop_{uuid4().hex}"
    query(server.get_uri(), f"CREATE DATABASE {name}")
    return str(server.get_uri(name))


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_value_arrives_right_or_waits_as_the_check_has_said(
    change: Change,
    store: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen: dict[str, object] = {}

    async def before() -> None:
        old = Shop(change.before, lambda place, fields: None)
        async with ClusteredActorSystem("shop", store=store) as system:
            old.serve(system)
            await old.fill(system, change.sent)
            await old.ask_ledger(system, old.order(**change.sent))

    def calls_wait() -> bool:
        return "tell" in change.waiting and any(
            "messages wait" in line and change.reason in line for line in caplog.messages
        )

    async def back() -> None:
        async with ClusteredActorSystem("shop", store=store) as system:
            old = Shop(change.before, seen.__setitem__)
            old.serve(system, takes_tells=True)
            assert await old.ask_ledger(system) == change.sent
            await until(lambda: seen.keys() == PLACES)

    async def after() -> dict[str, str]:
        async with ClusteredActorSystem("shop", store=store) as system:
            new.serve(system, takes_tells=True)
            reasons = await new.proceed(system)
            await until(lambda: seen.keys() >= {"tell", "timer"} or calls_wait())
            await check_state_and_event(system, new, change)
            await check_snapshot(system, new, change)
        return reasons

    anyio.run(before, backend="trio")
    new = Shop(change.after, seen.__setitem__)
    monkeypatch.setitem(globals(), "serve", new.serve)
    main(["workflows", "check", f"{__name__}:serve", f"--store={store}", "--json"])
    forecast = {each["id"]: each["reason"] for each in json.loads(capsys.readouterr().out)["workflows"]}
    reasons = anyio.run(after, backend="trio")

    assert seen == dict.fromkeys(PLACES - change.waiting, change.arrives)
    assert forecast.keys() == reasons.keys() - {"schedule"} == change.waiting & RUNS
    assert [each for each in (*reasons.values(), *forecast.values()) if change.reason not in each] == []
    assert ("loses a field" in caplog.text) == ((change.before, change.after) == ("added", "first"))
    if change.waiting:
        anyio.run(back, backend="trio")
        assert {place: seen[place] for place in change.waiting} == dict.fromkeys(change.waiting, change.sent)


async def check_state_and_event(system: ClusteredActorSystem, shop: Shop, change: Change) -> None:
    desk = system.entity(shop.desk, "state")
    if change.reason == NEWER:
        with pytest.raises(CastyError, match=NEWER):
            await desk.fields()
        with pytest.raises(StateVersionError):
            [each async for each in system.history(desk, shop.order)]
    else:
        assert await desk.fields() == change.arrives
        assert [fields_of(each) async for _, each in system.history(desk, shop.order)] == [change.arrives]


async def check_snapshot(system: ClusteredActorSystem, shop: Shop, change: Change) -> None:
    if change.reason == NEWER:
        with pytest.raises(CastyError, match=NEWER):
            await shop.ask_ledger(system)
    else:
        assert await shop.ask_ledger(system) == change.arrives
        assert shop.applied_events == (0 if change.after == "strict" else 1)  # other fields rebuild the snapshot


@pytest.mark.timeout(240)
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
def test_processes_go_through_a_rolling_deploy_and_a_rollback(store: str, tmp_path: Path) -> None:
    nodes: list[subprocess.Popen[bytes]] = []

    async def deploy(release: str) -> Path:
        """Start a node, and then stop the previous one. Returns the log."""
        log = tmp_path / f"{len(nodes)}.log"
        nodes.append(start(release, log))
        await until(lambda: "serving" in log.read_text())
        if len(nodes) > 1:
            await anyio.to_thread.run_sync(nodes[-2].communicate)
            assert nodes[-2].returncode == 0
        return log

    def start(release: str, log: Path) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", Shop.__module__, release, store]
        with log.open("wb") as output:
            node = subprocess.Popen(command, cwd=Path(__file__).parents[3], stdin=subprocess.PIPE, stderr=output)
        stack.enter_context(node)
        stack.callback(node.kill)
        return node

    async def all_get(log: Path, count: int) -> None:
        await until(lambda: all(f"{place} got {{'count': {count}}}" in log.read_text() for place in PLACES - {"tell"}))

    async def scenario() -> None:
        await deploy("first")
        async with ClusterClient(system_name="shop", store=store) as client:
            await Shop("first", print).fill(client, {"count": 12})
        log = await deploy("grams")
        shop = Shop("grams", print)
        async with ClusterClient(system_name="shop", store=store) as client:
            assert await shop.proceed(client) == {}
            await all_get(log, 12_000)
            await shop.fill(client, {"count": 500})
            log = await deploy("first")
            reasons = await shop.proceed(client)
            assert {place for place, reason in reasons.items() if NEWER in reason} == {*RUNS, "schedule"}
        await all_get(await deploy("grams"), 500)
        assert "'count': 500" not in log.read_text()

    with ExitStack() as stack:
        anyio.run(scenario, backend="trio")


async def test_node_validates_the_tell_of_a_laxer_program(
    tmp_path: Path, actor_failures: ActorFailures, caplog: pytest.LogCaptureFixture
) -> None:
    actor_failures.allow(Exception)
    seen: dict[str, object] = {}
    lax = Shop("lax", print)
    outbox = Outbox(str(tmp_path / "app.db"))
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        for place, count in (("invalid", 12), ("valid", 2)):
            outbox.tell_sync(connection, outbox.entity(lax.desk, place).take, place, lax.order(count=count))
        connection.commit()
    async with TestSystem() as system:
        Shop("strict", seen.__setitem__).serve(system)
        system.attach_outbox(outbox)
        await system.settle()
    assert (list(seen), "Order.count is not valid" in caplog.text) == (["valid"], True)
