"""Queues, schedules and the outbox in the inspector, the metrics, the problems, the dashboard and the JSON API."""

import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import anyio
import pytest
from prometheus_client import CollectorRegistry

from casty_trio import Backoff, Every, Queue, Workflow, step
from casty_trio._actors.metrics.reports import QueueReport
from casty_trio._cli.cluster.top import Overview, overview_lines
from casty_trio._cli.entity_details import entity_lines
from casty_trio._monitoring.problem_detection import STANDSTILL_AFTER, Problem, find_problems
from casty_trio._stores.state_index import StatePage, StateQuery
from casty_trio.errors import RequestRefusedError, SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.jobs import Nightly, Scan
from tests.web.dashboard.program import HOSTILE_IDS
from tests.web.dashboard.test_pages import addresses, browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

SAMPLED = 6
"""Seconds after which the report of a node has the current numbers of the queues."""


class TroubledStore(MemoryStore):
    has_backlog = False
    fails = False

    async def move_outbox(self, limit: int) -> bool:
        if self.has_backlog:
            await anyio.sleep(1)
        return self.has_backlog

    async def find(self, query: StateQuery) -> StatePage | None:
        if self.fails:
            raise ConnectionError("no database")
        return await super().find(query)


class Letter(Workflow[str, None], queue=Queue(limit=2, limit_per_key=1)):
    @step(backoff=Backoff(200, 200))
    async def post(self) -> None:
        raise ConnectionError("no post office")

    async def run(self, text: str) -> None:
        if text == "broken":
            raise KeyError(text)
        await self.post()


@asynccontextmanager
async def office(*pages: str, store: MemoryStore | None = None) -> AsyncGenerator[TestSystem]:
    """Starts a scan for each page. Their ids are 0, 1 and so on."""
    async with TestSystem(store=store) as system:
        system.serve(Scan)
        system.serve(Nightly)
        for number, page in enumerate(pages):
            await system.workflow(Scan, str(number)).start(page, key="acme", priority=number)
        await anyio.sleep(SAMPLED)
        yield system


def metric(system: TestSystem, name: str, **labels: str) -> float | None:
    registry = CollectorRegistry()
    registry.register(system.metrics_collector())
    return registry.get_sample_value(f"casty_{name}", {"node": system.node_id, **labels})


async def problems(system: TestSystem, kind: str = "queue") -> list[Problem]:
    found = find_problems(await system.inspector.cluster(), await system.inspector.top())
    return [each for each in found if each.kind == kind]


async def scans(system: TestSystem) -> QueueReport:
    [queue] = (await system.inspector.queues()).queues
    return queue


# --- Queues ---------------------------------------------------------------------------------------------------------------


async def test_queue_is_listed_before_its_first_use() -> None:
    async with office() as system:
        assert await scans(system) == QueueReport(name="scans", limit=2, limit_per_key=5)


async def test_metrics_of_a_queue_come_from_the_store_and_need_no_class() -> None:
    async with office(*"abcde", store=(store := MemoryStore())):
        pass
    async with TestSystem(store=store) as system:
        system.serve(Nightly)
        await anyio.sleep(SAMPLED)
        names = "queued_workflows", "running_workflows", "paused_workflows", "paused", "limit", "limit_per_key"
        assert [metric(system, f"queue_{name}", queue="scans") for name in names] == [3, 2, 0, 0, 2, 5]


async def test_queue_without_a_limit_has_no_such_metric() -> None:
    async with office() as system:
        await system.inspector.set_queue_limits("scans", limit=None)
        await anyio.sleep(SAMPLED)
        assert [metric(system, name, queue="scans") for name in ("queue_limit", "queue_limit_per_key")] == [None, 5]


async def test_admission_ends_the_standstill_but_not_the_wait_of_the_oldest() -> None:
    async with office(*"abcd") as system:
        await anyio.sleep(20)
        await system.workflow(Scan, "0").send("done")
        await anyio.sleep(3)
        queue = await scans(system)
        assert (queue.standstill, queue.oldest_queued) == pytest.approx((3, SAMPLED + 23), abs=1)


async def test_full_queue_is_a_warning_only_after_a_long_standstill() -> None:
    async with office(*"abc") as system:
        assert await problems(system) == []
        await system.advance(STANDSTILL_AFTER)
        await anyio.sleep(SAMPLED)
        [problem] = await problems(system)
        assert (problem.subject, problem.is_severe) == ("scans", False)
        assert problem.text.endswith("admitted none for 15 min. Look at its 2 running workflows, or raise its limits")


async def test_paused_workflows_are_no_problem_of_their_queue() -> None:
    async with office("broken", "broken", *"abc") as system:
        assert await problems(system) == []


async def test_blocked_key_is_named_in_the_dashboard_but_not_in_the_metrics() -> None:
    async with office() as system, browser(system) as http:
        system.serve(Letter)
        for name, key in (("1", "<acme>"), ("2", "<acme>"), ("3", "alone")):
            await system.workflow(Letter, name).start("broken", key=key)
        await anyio.sleep(SAMPLED)
        for page in ("", "queues"):
            assert "has the blocked key '<acme>'. Workflows wait" in words(await http.get(page))
        assert "workflows?queue=Letter&status=paused" in addresses(await http.get("queues"))
        assert metric(system, "queue_blocked_keys", queue="Letter") == 1
        assert "acme" not in (await http.get("metrics")).text


async def test_step_is_a_problem_after_ten_minutes_of_failures() -> None:
    async with office() as system, browser(system) as http:
        system.serve(Letter)
        await system.workflow(Letter, "old").start("hello", key="a")
        await system.advance(580)
        await system.workflow(Letter, "new").start("hello", key="b")
        await anyio.sleep(SAMPLED)
        assert await problems(system, "failing") == []
        await anyio.sleep(20 + SAMPLED)
        assert metric(system, "failing_workflows", type="Letter") == 1
        [link] = [each for each in addresses(await http.get("")) if "problem=failing" in each]
        assert [each for each in addresses(await http.get(link)) if "id=" in each] == ["entity?type=Letter&id=old"]


async def test_workflow_that_no_node_serves_is_a_problem_until_it_is_cancelled() -> None:
    async with TestSystem() as system, browser(system, actions=True) as http:
        await system.workflow(Scan, "1").start("a", key="acme")
        await anyio.sleep(SAMPLED)
        assert "Scan has 1 workflow that no node serves" in words(await http.get(""))
        assert metric(system, "unserved_workflows", type="Scan") == 1
        assert "entity?type=Scan&id=1" in addresses(await http.get("workflows"))
        assert "No paused workflows" in words(await http.get("workflows?type=Scan&status=paused"))
        assert "Cancelled" in words(await http.post("cancel?type=Scan&id=1"))
        await anyio.sleep(SAMPLED)
        assert await problems(system, "unserved") == []


async def test_session_with_an_old_snapshot_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    async with office(store=(store := MemoryStore())) as system, browser(system) as http:
        assert metric(system, "store_old_snapshot") == 0
        monkeypatch.setattr(store, "old_snapshot", AsyncMock(return_value="pg_dump"))
        await anyio.sleep(SAMPLED)
        assert metric(system, "store_old_snapshot") == 1
        assert [each.error for each in await problems(system, "snapshot")] == ["pg_dump"]
        assert "pg_dump" in words(await http.get("store"))


async def test_paused_queue_is_a_problem_only_while_workflows_wait() -> None:
    async with office() as system:
        await system.inspector.pause_queue("scans")
        await anyio.sleep(SAMPLED)
        assert await problems(system) == []
        await system.workflow(Scan, "0").start("a", key="acme")
        await anyio.sleep(SAMPLED)
        assert [each.text for each in await problems(system)] == [
            "is paused, and has 1 queued workflow. Resume it to start them"
        ]


async def test_store_that_fails_is_named_and_the_metrics_keep_their_values(monkeypatch: pytest.MonkeyPatch) -> None:
    async with office(*"abc", store=(store := TroubledStore())) as system, browser(system) as http:
        store.fails = True
        monkeypatch.setattr(store.runs, "queues", AsyncMock(side_effect=ConnectionError("no database")))
        await anyio.sleep(SAMPLED)
        assert metric(system, "queue_queued_workflows", queue="scans") == 1
        for page in ("queues", "schedules"):
            assert "The store cannot be readConnectionError: no database" in words(await http.get(page))


async def test_buttons_pause_a_queue_and_change_its_limits(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with office(*"abcde") as system, browser(system, actions=True) as http:
        assert "Paused" in words(await http.post("pause-queue?name=scans"))
        await http.post("set-queue-limits?name=scans", data={"limit": "4", "limit_per_key": "", "no_limit_per_key": "true"})
        queue = await scans(system)
        assert (queue.limit, queue.limit_per_key, queue.running) == (4, None, 2)
        assert " of 4" in words(await http.post("resume-queue?name=scans"))
        await system.settle()
        assert "4 of 2" in words(await http.post("reset-queue-limits?name=scans"))
    assert "the program gives the queue scans limit=4 and limit_per_key=None" in caplog.text


async def test_json_api_tells_a_limit_that_is_left_out_from_none() -> None:
    async with office() as system, browser(system, actions=True) as http:
        assert (await http.post("api/set-queue-limits?name=scans&limit_per_key=null")).status_code == 204
        [queue] = (await http.get("api/queues")).json()["queues"]
        assert (queue["limit"], queue["limit_per_key"]) == (2, None)
        wrong = "name=scans", "name=scans&limit=0", "name=scans&limit=x", "name=other&limit=1"
        assert [(await http.post(f"api/set-queue-limits?{each}")).status_code for each in wrong] == [400, 400, 400, 409]


async def test_action_on_a_cluster_without_workflows_is_refused() -> None:
    async with TestSystem() as system:
        with pytest.raises(RequestRefusedError, match="no queue"):
            await system.inspector.pause_queue("scans")
        with pytest.raises(RequestRefusedError, match="no node serves a workflow"):
            await system.inspector.pause_schedule("scans")


async def test_queued_workflow_is_listed_and_shown_with_its_input_and_its_place() -> None:
    async with office(*"abc") as system, browser(system, actions=True) as http:
        assert "2 Queued waits for a place in the queue scans" in words(await http.get("workflows?type=Scan&status=queued"))
        page = words(await http.get("entity?type=Scan&id=2"))
        for expected in ("Cancel workflow", "Queuescans Keyacme Priority2", "waits for a place in the queue scans", '"c"'):
            assert expected in page
        assert "queue     scans, key acme, priority 2" in entity_lines(await system.inspector.entity("Scan", "2"))
        assert "Cancelled" in words(await http.post("cancel?type=Scan&id=2"))


async def test_page_of_workflows_may_end_with_a_long_id() -> None:
    async with office() as system:
        for letter in "ab":
            await system.workflow(Scan, letter * 900).start("a", key="acme")
        before = (await system.inspector.workflows("Scan", limit=1)).before
        assert [each.id for each in (await system.inspector.workflows("Scan", before=before or 0)).workflows] == ["a" * 900]


async def test_delayed_workflow_shows_the_end_of_its_delay() -> None:
    async with office() as system, browser(system) as http:
        await system.workflow(Scan, "late").start("a", key="acme", delay=7200)
        assert "delay Waitingfires in 2 h" in words(await http.get("entity?type=Scan&id=late"))


async def test_lists_of_types_leave_out_those_of_the_library() -> None:
    async with office(*"abc") as system, browser(system) as http:
        inspector = system.inspector
        screen = overview_lines(Overview(await inspector.cluster(), await inspector.top(), await inspector.history()))
        assert ["scans", "1"] in [line.split()[:2] for line in screen]
        for text in ("".join(screen), words(await http.get("")), words(await http.get("entity?type=X&id=1"), 400)):
            assert ("Scan" in text, "casty_trio." in text) == (True, False)


# --- Schedules ------------------------------------------------------------------------------------------------------------


async def test_schedules_are_listed_in_pages_and_by_prefix() -> None:
    async with office() as system, browser(system) as http:
        for number in range(52):
            await system.schedules.set(f"user/{number:02}", Nightly, Every(hours=3))
        first = await http.get("schedules?prefix=user/")
        assert ("user/49" in first.text, "user/50" in first.text, "Europe/Berlin" in first.text) == (True, False, False)
        [following] = [each for each in addresses(first) if "after=" in each]
        assert words(await http.get(following)).count("every 3 h \N{EN DASH} in 3 h") == 2


async def test_buttons_trigger_pause_resume_and_delete_a_schedule() -> None:
    async with office() as system, browser(system, actions=True) as http:
        await system.schedules.set("a/b", Nightly, Every(hours=1))
        page = await http.post("trigger-schedule?name=a/b&prefix=a")
        [last_run] = [each for each in addresses(page) if each.startswith("entity?")]
        await anyio.sleep(1)
        assert "Running" in words(await http.get(last_run))
        assert "Paused" in words(await http.post("pause-schedule?name=a/b&prefix=a"))
        assert "Paused" not in words(await http.post("resume-schedule?name=a/b&prefix=a"))
        assert "No schedule has such a name" in words(await http.post("delete-schedule?name=a/b&prefix=a"))


async def test_hostile_names_of_schedules_are_shown_and_their_buttons_work() -> None:
    async with office() as system, browser(system, actions=True) as http:
        for name in HOSTILE_IDS:
            await system.schedules.set(name[:900], Nightly, Every(hours=1))
        page = await http.get("schedules")
        assert "<script>alert" not in page.text
        for action in addresses(page, "action"):
            if action.startswith("delete-schedule"):
                await http.post(action)
        assert [each.name for each in (await system.inspector.schedules()).schedules] == ["Nightly"]


async def test_declared_or_unknown_schedule_is_not_deleted() -> None:
    async with office() as system:
        with pytest.raises(RequestRefusedError, match="declares"):
            await system.inspector.delete_schedule("Nightly")
        with pytest.raises(RequestRefusedError, match="no schedule 'other'"):
            await system.inspector.delete_schedule("other")
        with pytest.raises(SettingsError):
            await system.inspector.delete_schedule("")


async def test_skipped_runs_are_counted_from_zero() -> None:
    async with office() as system:
        assert metric(system, "skipped_runs_total", type="Nightly", reason="overlap") == 0
        await system.schedules.set("often", Nightly, Every(seconds=10))
        await anyio.sleep(35)
        assert metric(system, "skipped_runs_total", type="Nightly", reason="overlap") == 2
        [row] = (await system.inspector.schedules(prefix="often")).schedules
        assert (row.started, row.skipped) == (1, 2)


# --- The outbox -----------------------------------------------------------------------------------------------------------


async def test_outbox_that_does_not_become_empty_is_a_problem() -> None:
    async with office(store=(store := TroubledStore())) as system:
        store.has_backlog = True
        await anyio.sleep(70)
        assert metric(system, "outbox_lag_seconds") == pytest.approx(70, abs=2)
        assert len(await problems(system, "outbox")) == 1
        store.has_backlog = False
        await anyio.sleep(3)
        assert await problems(system, "outbox") == []
