"""``queues`` and ``schedules``, and what ``state delete`` and ``workflows check`` do with queued workflows."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Every
from casty_trio._cli.commands import main
from casty_trio._cli.state import BATCH
from casty_trio._node.monitoring import store_view
from casty_trio._stores.records import StoredMessage
from casty_trio.errors import WorkflowPausedError
from casty_trio.settings import AccessSettings
from casty_trio.stores import SqliteStore
from tests.node.monitoring.jobs import Binder, Nightly, Scan

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

Run = Callable[..., Awaitable[tuple[int, str]]]


@pytest.fixture
def store(tmp_path: Path) -> str:
    return str(tmp_path / "db")


@pytest.fixture
def run(store: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs a command in a thread. Returns its exit code, and all that it has printed."""
    monkeypatch.setattr(store_view, "READ_TIMEOUT", 2.5)  # the command competes with the node for the interpreter
    for name, value in (("SYSTEM", "office"), ("STORE", store), ("TIMEOUT", "30")):
        monkeypatch.setenv(f"CASTY_{name}", value)

    async def run(*arguments: str) -> tuple[int, str]:
        return await anyio.to_thread.run_sync(main, arguments), "".join(capsys.readouterr())

    return run


@asynccontextmanager
async def office(store: str, *classes: type, operate: bool = True) -> AsyncGenerator[ClusteredActorSystem]:
    access = AccessSettings(client_inspect=True, client_operate=operate)
    async with ClusteredActorSystem("office", store=store, access=access) as system:
        for cls in classes:
            system.serve(cls)
        yield system


async def wait_for_counts(system: ClusteredActorSystem, *, queued: int, running: int) -> None:
    with anyio.fail_after(8):  # earlier than the first review of the queue
        while ((info := await system.queues.info(Scan)).queued, info.running) != (queued, running):  # noqa: ASYNC110 - no event
            await anyio.sleep(0.02)


async def test_commands_list_pause_and_limit_a_queue(run: Run, store: str) -> None:
    async with office(store, Scan) as system:
        assert (await run("queues", "pause", "scans"))[0] == 0
        await system.workflow(Scan, "1").start("page", key="acme")
        await wait_for_counts(system, queued=1, running=0)
        assert "scans is paused, and has 1 queued workflow" in (await run("queues"))[1]
        assert "a place in the queue scans" in (await run("workflows", "Scan", "--status=queued"))[1]
        [queue] = json.loads((await run("queues", "limit", "scans", "--per-key=none", "--json"))[1])["queues"]
        assert (queue["limit"], queue["limit_per_key"]) == (2, None)
        assert (await run("queues", "resume", "scans"))[1].split()[-8:-3] == ["-", "1", "0", "2", "-"]
        assert (await run("queues", "reset", "scans"))[1].split()[-3:] == ["2", "5", "working"]
        assert await run("queues", "limit", "scans") == (1, "which limit? Give --total, --per-key or both\n")
        code, text = await run("queues", "pause", "scan")
        assert (code, "known here: scans" in text) == (1, True)


async def test_commands_list_trigger_pause_and_delete_a_schedule(run: Run, store: str) -> None:
    async with office(store, Nightly) as system:
        await system.schedules.set("user/ann", Nightly, Every(hours=1))
        code, text = await run("schedules", "trigger", "user/ann")
        assert (code, text) == (0, f"Nightly/{(await system.schedules.info('user/ann')).last_workflow_id}\n")
        assert await run("schedules", "pause", "user/ann") == (0, "user/ann is paused\n")
        assert (await run("schedules", "--after=Nightly"))[1].split()[-3:] == ["paused", "1", "0"]
        _, first, more = (await run("schedules", "--limit=1"))[1].splitlines()
        assert ("0 2 * * * (Europe/Berlin)" in first, more.startswith("and more")) == (True, True)
        assert (await run("schedules", "delete", "user/ann"))[0] == 0
        assert json.loads((await run("schedules", "--prefix=user/", "--json"))[1]) == {"schedules": []}


async def test_client_that_may_only_inspect_changes_no_queue_and_no_schedule(run: Run, store: str) -> None:
    """M3."""
    async with office(store, Scan, Nightly, operate=False):
        for command in ("queues pause scans", "schedules pause Nightly", "schedules trigger Nightly"):
            code, text = await run(*command.split())
            assert (code, "--client-operate" in text) == (1, True)


async def test_deleted_workflow_gives_its_place_back_and_its_parent_gets_an_error(run: Run, store: str) -> None:
    """J3."""
    async with office(store, Scan, Binder) as system:
        await system.workflow(Binder, "b").start("child")
        await wait_for_counts(system, queued=0, running=1)
        assert await run("state", "delete", store, "Scan/child") == (0, "")
        await wait_for_counts(system, queued=0, running=0)
        assert await system.workflow(Binder, "b").result() == "an operator has deleted the workflow Scan/child"


@pytest.mark.parametrize("earlier_messages", [0, BATCH])
async def test_parent_gets_an_error_if_the_start_of_its_child_is_deleted(
    run: Run, store: str, earlier_messages: int
) -> None:
    async with office(store, Binder) as system:
        database = SqliteStore(store)
        await database.open()
        await database.post([StoredMessage("Scan", "child", b"")] * earlier_messages)
        await database.close()
        await system.workflow(Binder, "b").start("child")
        assert await run("state", "delete", store, "Scan", "--all") == (0, "")
        assert await system.workflow(Binder, "b").result() == "an operator has deleted the workflow Scan/child"


async def test_queue_is_deleted_only_without_workflows(run: Run, store: str) -> None:
    async with office(store, Scan) as system:
        await system.workflow(Scan, "1").start("page", key="acme")
        await wait_for_counts(system, queued=0, running=1)
        for target in (["casty_trio.Queue/scans"], ["casty_trio.Queue", "--all"]):
            code, text = await run("state", "delete", store, *target)
            assert (code, "the queue 'scans' has 1 workflow" in text) == (1, True)
        await system.workflow(Scan, "1").cancel(force=True)
        await wait_for_counts(system, queued=0, running=0)
        assert await run("state", "delete", store, "casty_trio.Queue/scans") == (0, "")


async def test_check_replays_a_resumed_workflow_in_its_queue_and_skips_one_that_has_not_run(run: Run, store: str) -> None:
    async with office(store, Scan) as system:
        broken = system.workflow(Scan, "resumed")
        await broken.start("broken", key="acme")
        with pytest.raises(WorkflowPausedError):
            await broken.result()
        await system.queues.pause(Scan)
        await broken.resume()
        await system.workflow(Scan, "new").start("broken", key="acme")
        await wait_for_counts(system, queued=2, running=0)
    code, text = await run("workflows", "check", "tests.node.monitoring.jobs:Scan", "--json")
    assert (code, json.loads(text)["checked"], json.loads(text)["workflows"][0]["id"]) == (1, {"Scan": 1}, "resumed")
