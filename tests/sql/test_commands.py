"""How the commands for workflows get from the outbox to their runs (J10)."""

from collections.abc import AsyncIterator
from pathlib import Path

import anyio
import pytest
from msgspec.structs import replace
from pydantic import SecretStr
from trio.testing import MockClock

from casty_trio import Entity, Workflow
from casty_trio._monitoring.stored_values import message_detail
from casty_trio._stores.records import StateClaim, StateCommit, StoredMessage
from casty_trio._stores.workflow_commands import RunCommand, RunQuery, stored_command
from casty_trio._workflows import outbox_delivery
from casty_trio.sql import Outbox
from casty_trio.sql._outbox import take_rows
from casty_trio.stores import StateStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.sql.sessions import new_database
from tests.sql.test_moving_rows import has_rows, letters, moved, opened, session
from tests.sql.test_outbox import Approval, Lines, Review

pytestmark = pytest.mark.anyio


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return new_database(request.param, tmp_path)


@pytest.fixture
async def store(database: str) -> AsyncIterator[StateStore]:
    async with opened(database) as store:
        yield store


def start(name: str) -> StoredMessage:
    return stored_command(RunCommand("start", "Review", name, run_id=name))


def send(name: str, body: bytes) -> StoredMessage:
    return stored_command(RunCommand("send", "Review", name, body))


async def deliver(store: StateStore) -> None:
    gateway = Outbox(store)._gateway
    while await outbox_delivery.deliver_commands(store, gateway, lambda commands, results: None):
        pass


async def mail_of(store: StateStore, name: str) -> list[bytes]:
    [found] = await store.runs.read([("Review", name)])
    assert found.row is not None
    return [each.body for each in found.row.events]


@long_on_asyncio
async def test_only_an_accepted_commit_appends_its_commands(store: StateStore) -> None:
    claim = StateClaim("Desk", "1", 1)
    await store.claim([claim])
    own = StateCommit(claim, 0, messages=(start("1"), *letters(b"letter"), send("1", b"b"), send("1", b"a")))
    stale = StateCommit(StateClaim("Desk", "2", 1), 0, messages=(send("1", b"stale"),))
    assert await store.commit([own, stale]) == [True, False]
    await deliver(store)
    assert (await mail_of(store, "1"), await moved(store)) == ([b"b", b"a"], [b"letter"])


@long_on_asyncio
async def test_nodes_that_deliver_concurrently_keep_the_order_and_double_nothing(
    store: StateStore, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_delivery, "MAX_COMMANDS", 7)
    contents = [b"%d" % number for number in range(100)]
    await store.post([start("1"), *(send("1", each) for each in contents)])
    async with opened(database) as other, anyio.create_task_group() as tasks:
        tasks.start_soon(deliver, store)
        tasks.start_soon(deliver, other)
    assert await mail_of(store, "1") == contents


async def test_late_node_does_not_take_a_new_row_for_a_delivered_one(store: StateStore) -> None:
    await store.post([start("1")])
    [(position, _)] = await store.runs.outbox(1)
    await deliver(store)
    await store.post([start("2")])
    [result] = await store.runs.apply([RunCommand("start", "Review", "1", position=position)])
    assert (result.verdict, await has_rows(store)) == ("skipped", True)


@long_on_asyncio
async def test_undeliverable_commands_are_set_aside_and_hold_up_no_other(store: StateStore, database: str) -> None:
    with session(database) as connection:
        connection.execute("CREATE UNIQUE INDEX refusal ON casty_run (kind)")
    damaged = replace(start("damaged"), message=b"\xc1")
    await store.post([start("1"), damaged, start("refused"), send("unknown", b""), send("1", b"last")])
    await deliver(store)
    assert await mail_of(store, "1") == [b"last"]
    assert {each.entity_id: each.error.partition(":")[0] for each in await store.set_aside(0, 10)} == {
        "damaged": "its bytes are damaged",
        "refused": "the store refuses it",
        "unknown": "UnknownWorkflowError",
    }


async def test_command_that_is_set_aside_arrives_after_a_retry(store: StateStore) -> None:
    await store.post([send("1", b"early"), start("1")])
    await deliver(store)
    [early] = await store.set_aside(0, 10)
    assert [await store.resolve(early.position, retry=True) for _ in range(2)] == [True, False]
    await deliver(store)
    assert (await mail_of(store, "1"), await moved(store)) == ([b"early"], [])


async def test_reply_for_a_deleted_run_is_dropped(store: StateStore) -> None:
    await store.post([stored_command(RunCommand("reply", "Review", "1", run_id="1", call_id="1"))])
    await deliver(store)
    assert await moved(store) == []


class Login(Workflow[tuple[str, SecretStr], None]):
    async def run(self, account: tuple[str, SecretStr]) -> None: ...


def test_operator_sees_the_argument_of_a_command_without_its_secrets(tmp_path: Path) -> None:
    outbox = Outbox(path := str(tmp_path / "app.db"))
    with session(path) as connection:
        outbox.start_sync(connection, Login, "1", ("ann", SecretStr("sesame")))
    shown = repr(message_detail(*take_rows(outbox)))
    assert ("start" in shown, "ann" in shown, "sesame" in shown) == (True, True, False)


class Desk(Entity[Lines]):
    async def open_reviews(self, number: int) -> None:
        for each in range(number):
            self.ctx.tell(self.ctx.workflow(Review, str(each)).start)

    async def approve(self, name: str) -> None:
        self.ctx.tell(self.ctx.workflow(Review, name).send, Approval("ann"))


async def test_starts_of_an_entity_arrive_in_order_and_wait_for_no_poll(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_delivery, "MAX_COMMANDS", 7)
    monkeypatch.setattr(outbox_delivery, "POLL_INTERVAL", 3600)
    async with TestSystem() as system:
        system.serve(Desk)
        await system.entity(Desk, "1").open_reviews(30)
        await anyio.sleep(1)
        assert [int(row.id) for row in await system.store.runs.find(RunQuery())] == list(range(30))[::-1]


async def test_message_for_an_ended_workflow_is_a_dead_letter(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with TestSystem() as system:
        system.serve(Desk)
        await system.workflow(Review, "1").start()
        await system.workflow(Review, "1").cancel()
        await system.entity(Desk, "1").approve("1")
        await system.settle()
    assert "has ended without receiving it): Approval" in caplog.text
