"""How the calls of workflow handles reach the store, and how hints wake workers and callers."""

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import anyio
import pytest
import trio
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from casty_trio import ClusterClient, ClusteredActorSystem, Queue
from casty_trio._stores.runs.records import CommandResult, QueueChange
from casty_trio._stores.workflow_commands import RunCommand, RunQuery
from casty_trio._workflows.handles.requests import Apply, ApplyAll, ChangeQueue, Describe, FindRuns, RunRequest
from casty_trio._workflows.hints import Hint
from casty_trio._workflows.records import Parent, RunStart, encode_record
from casty_trio.errors import NotConnectedError, RequestRefusedError, SystemClosedError
from casty_trio.settings import ClientSettings
from casty_trio.stores import PostgresStore
from tests.client.import_shop import Brief, Import, Inbox, Shop, runs, simulated
from tests.stores.postgres import new_database, query

THROUGH_NODE = ClientSettings(needs_node=True)

both_ways = pytest.mark.parametrize("settings", [ClientSettings(), THROUGH_NODE], ids=["store", "node"])


def watch_batches(shop: Shop, monkeypatch: pytest.MonkeyPatch, *, loses_first_reply: bool = False) -> list[int]:
    """Return a list that gets the size of each batch of commands."""
    sizes: list[int] = []
    original = type(shop.store.runs).apply

    async def apply(store: Any, commands: Sequence[RunCommand]) -> list[CommandResult]:
        results = await original(store, commands)
        sizes.append(len(commands))
        await trio.sleep(5)  # enough for a brief workflow to end and to be deleted
        if loses_first_reply and len(sizes) == 1:
            raise ConnectionError("the reply is lost")
        return results

    monkeypatch.setattr(type(shop.store.runs), "apply", apply)
    return sizes


@asynccontextmanager
async def node_without_workflows(shop: Shop) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem("shop", store=shop.store, env=shop.sim.env("front")) as node:
        await node.wait_for(2)
        yield node


@both_ways
@pytest.mark.parametrize(("cls", "reuse_id"), [(Import, False), (Import, True), (Brief, False)])
@simulated
async def test_start_whose_confirmation_is_lost_returns_true_and_runs_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, settings: ClientSettings, cls: Any, reuse_id: bool
) -> None:
    """F2."""
    await shop.start_node()
    watch_batches(shop, monkeypatch, loses_first_reply=True)
    async with shop.client(settings=settings) as client:
        assert await client.workflow(cls, "1").start("a", reuse_id=reuse_id)
    assert runs == ["a"]


@both_ways
@pytest.mark.parametrize("cls", [Import, Brief])
@simulated
async def test_batch_whose_confirmation_is_lost_runs_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, settings: ClientSettings, cls: Any
) -> None:
    """J13."""
    await shop.start_node()
    sizes = watch_batches(shop, monkeypatch, loses_first_reply=True)
    async with shop.client(settings=settings) as client:
        assert await client.start_workflows(cls, [("1", "a"), ("2", "b")]) == [True, True]
    assert (sorted(runs), sizes) == (["a", "b"], [2, 2])


@simulated
async def test_largest_batch_fits_into_a_request_to_a_node(shop: Shop) -> None:
    await shop.start_node()
    async with shop.client(settings=THROUGH_NODE) as client:
        assert all(await client.start_workflows(Brief, [(str(n), "x" * 160) for n in range(10_000)], delay=3600))


@simulated
async def test_message_whose_confirmation_is_lost_arrives_once(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """F2."""
    await shop.start_node()
    async with shop.client() as client:
        inbox = client.workflow(Inbox, "1")
        await inbox.start()
        watch_batches(shop, monkeypatch, loses_first_reply=True)
        await inbox.send(1)
        await inbox.send(2)
        assert await inbox.result() == [1, 2]


@simulated
async def test_client_whose_contact_is_silent_gets_the_result_from_the_store(shop: Shop) -> None:
    """J12."""
    await shop.start_node()
    async with shop.client() as client:
        shop.sim.network.disturb(lambda way: way == ("node", "web"), lambda usual: replace(usual, stalled=True))
        assert await client.workflow(Import, "1").start("a")
        with trio.fail_after(60):
            assert await client.workflow(Import, "1").result() == "a"


@simulated
async def test_concurrent_starts_share_transactions(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.leave_traces()
    sizes = watch_batches(shop, monkeypatch)
    async with shop.client() as client, trio.open_nursery() as tasks:
        for number in range(64):
            tasks.start_soon(partial(client.workflow(Import, str(number)).start, "a"))
    assert sum(sizes) == 64
    assert len(sizes) <= 2


@both_ways
@simulated
async def test_starts_messages_and_results_wait_for_no_poll(shop: Shop, settings: ClientSettings) -> None:
    await shop.start_node()
    async with node_without_workflows(shop) as node, shop.client(settings=settings) as client:
        for number, caller in enumerate((node, client) * 3):
            inbox = caller.workflow(Inbox, str(number))
            with trio.fail_after(0.2):
                await inbox.start()
                assert await inbox.status() == "running"
                await inbox.send(1)
                await inbox.send(2)
                assert await inbox.result() == [1, 2]


@simulated
async def test_polls_make_up_for_lost_hints(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    lost: list[Hint] = []
    monkeypatch.setattr(Hint, "write_to", hint_collector(lost))
    await shop.start_node()
    async with node_without_workflows(shop) as node:
        with trio.fail_after(2.5):
            await node.workflow(Import, "1").start("a")
            assert await node.workflow(Import, "1").result() == "a"
    assert lost


@simulated
async def test_end_for_which_nobody_waits_is_not_sent(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Hint] = []
    monkeypatch.setattr(Hint, "write_to", hint_collector(sent))
    await shop.start_node()
    async with node_without_workflows(shop) as node:
        await node.workflow(Import, "1").start("a")
        await trio.sleep(3)
    assert (runs, [hint for hint in sent if hint.changed]) == (["a"], [])


def hint_collector(hints: list[Hint]) -> Callable[[Hint, object], None]:
    return lambda hint, link: hints.append(hint)


@both_ways
@simulated
async def test_result_waits_through_an_outage_of_all_nodes(shop: Shop, settings: ClientSettings) -> None:
    """F2."""

    async def replace_node() -> None:
        await trio.sleep(1)
        await shop.stop_node("kill")
        await trio.sleep(60)
        await shop.start_node()

    await shop.start_node()
    async with shop.client(settings=settings) as client, trio.open_nursery() as tasks:
        await client.workflow(Import, "1").start("a", delay=10)
        tasks.start_soon(replace_node)
        assert await client.workflow(Import, "1").result() == "a"


@simulated
async def test_call_that_needs_a_node_fails_at_its_timeout(shop: Shop) -> None:
    await shop.start_node()
    async with shop.client(settings=THROUGH_NODE) as client:
        await shop.stop_node()
        await trio.sleep(1)
        with trio.fail_after(3), pytest.raises(NotConnectedError, match="Import/1 has timed out after 2 s"):
            await client.workflow(Import, "1", call_timeout=2).info()


@both_ways
@simulated
async def test_wait_for_a_result_ends_with_its_client(shop: Shop, settings: ClientSettings) -> None:
    async def wait() -> None:
        with trio.fail_after(60), pytest.raises(SystemClosedError):
            await client.workflow(Inbox, "1").result()

    await shop.start_node()
    async with trio.open_nursery() as tasks, shop.client(settings=settings) as client:
        await client.workflow(Inbox, "1").start()
        tasks.start_soon(wait)
        await shop.stop_node()
        await trio.sleep(2)


@simulated
async def test_node_and_client_log_a_wait_for_an_unserved_class(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    class Forgotten(Import):
        pass

    await shop.start_node()
    async with shop.client() as client:
        assert await client.workflow(Forgotten, "1").start("a")
        with trio.move_on_after(20):
            await client.workflow(Forgotten, "1").result()
    warning = "result() waits, but no node serves Forgotten"
    assert [name for name, _, text in caplog.record_tuples if warning in text] == ["casty_trio.actors", "casty_trio.client"]


@simulated
async def test_worker_warns_once_of_work_that_no_node_serves(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    class Forgotten(Import):
        pass

    await shop.start_node()
    async with shop.client() as client:
        await client.workflow(Forgotten, "1").start("a")
    await trio.sleep(100)
    assert caplog.text.count("workflows or jobs wait, but no node serves Forgotten") == 1


@simulated
async def test_workflow_in_a_queue_waits_first_for_a_node_that_serves_it(shop: Shop) -> None:
    class Forgotten(Import, queue=Queue(limit=1)):
        pass

    await shop.start_node()
    async with shop.client() as client:
        await client.workflow(Forgotten, "1").start("a")
        assert (await client.workflow(Forgotten, "1").info()).waits_for[0] == "a node that serves it"


@simulated
async def test_node_refuses_requests_that_no_handle_makes(shop: Shop) -> None:
    """K7."""
    start = partial(RunCommand, "start", "Import", "1", body=encode_record(RunStart()), run_id="ab")
    forged: list[RunRequest] = [
        Apply(RunCommand("delete", "Import", "1")),
        Apply(RunCommand("reply", "Import", "1")),
        Apply(RunCommand("cancel", "Import", "1", b"\xc1")),
        Apply(start(position=1)),
        Apply(start(delay=math.nan)),
        Apply(start(priority=2**40)),
        Apply(start(body=encode_record(RunStart(parent=Parent("Import", "2"))))),
        Apply(start(unique_value="\0")),
        ApplyAll([RunCommand("delete", "Import", "1")]),
        FindRuns(RunQuery(key="\0")),
        FindRuns(RunQuery(before=2**63)),
        Describe("Import", "\0"),
        FindRuns(RunQuery("Import", after="", limit=10**9)),
        ChangeQueue(QueueChange("Queued", overrides={"limit": 0})),
        ChangeQueue(QueueChange("Queued", overrides={"name": 1})),
    ]
    await shop.start_node()
    async with shop.client(settings=THROUGH_NODE) as client:
        for request in forged:
            with pytest.raises(RequestRefusedError):
                await client._workflows.runs.request(request)


@pytest.mark.anyio
async def test_client_whose_role_may_not_change_runs_asks_a_node() -> None:
    """J12."""
    database = new_database()
    role = f"reader_{conninfo_to_dict(database)['dbname']}"
    async with ClusteredActorSystem("shop", store=database) as node:
        node.serve(Import)
        await node.wait_for(1)
        query(database, f"CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data")
        async with ClusterClient(system_name="shop", store=PostgresStore(make_conninfo(database, user=role))) as client:
            assert await client.workflow(Import, "1").start("a")
            assert await client.workflow(Import, "1").result() == "a"
            assert await client.start_workflows(Import, [("1", "a"), ("2", "b")], delay=3600) == [False, True]
            assert (await client.find().cancel(), await client.find(status="cancelled").retry()) == (1, 1)


@pytest.mark.anyio
async def test_connection_to_the_store_is_replaced_if_broken_and_closed_if_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    """J12."""
    monkeypatch.setattr("casty_trio._client.workflows.runs.IDLE_TIME", 0.5)
    database = new_database()
    store = PostgresStore(make_conninfo(database, application_name="web"))
    sessions = "FROM pg_stat_activity WHERE application_name = 'web' AND datname = current_database()"
    async with ClusteredActorSystem("shop", store=database) as node:
        await node.wait_for(1)
        async with ClusterClient(system_name="shop", store=store) as client:
            assert await client.workflow(Import, "1").start("a")
            query(database, f"SELECT pg_terminate_backend(pid) {sessions}")
            assert await client.workflow(Import, "2").start("a")
            with anyio.fail_after(30):
                while await anyio.to_thread.run_sync(query, database, f"SELECT pid {sessions}"):  # noqa: ASYNC110 - no event
                    await anyio.sleep(0.05)
