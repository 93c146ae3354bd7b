"""The list of all workflows, and the actions on the listed ones."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import anyio
import pytest
from pydantic import SecretStr

from casty_trio import Queue, Workflow, job
from casty_trio._cli.entity_details import entity_lines
from casty_trio._monitoring.workflows import stored_workflows
from casty_trio.errors import RequestRefusedError, SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.test_workflows import browser

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


@job(queue=Queue(name="mail", limit=9), attempts=1)
async def bounce(seconds: int) -> None:
    await anyio.sleep(seconds)
    raise ConnectionError("no mail server")


@job(attempts=1)
async def log_in(password: SecretStr) -> None:
    raise ValueError(f"{password.get_secret_value()} is wrong")


class Clock(Workflow[int, None]):
    async def run(self, seconds: int) -> None:
        for _ in range(seconds):
            await anyio.sleep(1)


@asynccontextmanager
async def office(store: MemoryStore | None = None) -> AsyncGenerator[TestSystem]:
    """The jobs b1 and a1 have failed, and then the clock a2 has started."""
    async with TestSystem(store=store) as system:
        system.serve(bounce)
        system.serve(Clock)
        await system.job(bounce, id="b1", key="acme").start(0)
        await system.job(bounce, id="a1", key="zenith").start(0)
        await anyio.sleep(2)
        await system.workflow(Clock, "a2").start(99)
        await anyio.sleep(0.5)
        yield system


async def listed(system: TestSystem, **filters: Any) -> list[str]:
    return [each.id for each in (await system.inspector.workflows(**filters)).workflows]


async def test_list_has_all_types_with_the_newest_first_and_applies_each_filter() -> None:
    async with office() as system:
        between = datetime.fromtimestamp((await system.inspector.workflows()).workflows[0].started - 1, UTC)
        assert await listed(system) == ["a2", "a1", "b1"]
        assert await listed(system, type="Clock") == await listed(system, since=between) == ["a2"]
        assert await listed(system, queue="mail") == await listed(system, until=between) == ["a1", "b1"]
        assert await listed(system, key="acme") == ["b1"]
        assert await listed(system, prefix="a", status="failed") == ["a1"]


async def test_counts_follow_all_filters_but_the_status() -> None:
    async with office() as system:
        page = await system.inspector.workflows(prefix="a", status="paused")
    assert page.counts == {"bounce": {"failed": 1}, "Clock": {"running": 1}}


async def test_failures_are_counted_after_a_restart_until_they_are_retried() -> None:
    async with office(store := MemoryStore()) as system, browser(system, actions=False) as http:
        assert "2 since the nodes started" in (await http.get("")).text
    async with TestSystem(store=store) as system, browser(system, actions=True) as http:
        assert "2 failed workflows<" in (await http.get("")).text
        await http.post("retry-workflow?type=bounce&id=a1")
        assert "1 failed workflow<" in (await http.get("")).text


async def test_count_that_has_stopped_is_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_workflows, "MAX_COUNT", 1)
    async with office() as system, browser(system, actions=True) as http:
        assert "Retry 1+ failed" in (await http.get("workflows")).text


async def test_slow_count_does_not_hide_the_list(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(query: object) -> None:
        await anyio.sleep_forever()

    async with office(store := MemoryStore()) as system, browser(system, actions=True) as http:
        monkeypatch.setattr(store.runs, "count_matches", hang)
        page = (await http.get("workflows")).text
    assert ("id=a1" in page, "has not counted" in page, "retry-all" in page) == (True, True, False)


async def test_retry_of_a_list_leaves_out_what_has_failed_since_then() -> None:
    async with office() as system:
        await system.job(bounce, id="slow").start(2)
        page = await system.inspector.workflows(status="failed")
        await anyio.sleep(3)
        assert await system.inspector.retry_all(as_of=page.as_of) == 2
        await anyio.sleep(1)
        assert await listed(system, status="failed") == ["a1", "b1", "slow"]
        assert await system.inspector.retry_all(as_of=page.as_of) == 0


async def test_cancellation_of_a_list_reaches_busy_workflows_but_no_later_ones() -> None:
    async with office() as system:
        page = await system.inspector.workflows()
        await anyio.sleep(2)
        await system.workflow(Clock, "later").start(99)
        assert await system.inspector.cancel_all(as_of=page.as_of) == 1
        await anyio.sleep(1)
        assert await listed(system, status="cancelled") == ["a2"]


async def test_cancelled_workflows_are_retried_only_from_their_own_list() -> None:
    async with office() as system:
        await system.inspector.cancel("Clock", "a2")
        assert await system.inspector.retry_all("Clock") == 0
        assert await system.inspector.retry_all("Clock", status="cancelled") == 1


async def test_wrong_filter_does_not_widen_an_action() -> None:
    mistakes: list[dict[str, Any]] = [{"kye": "a"}, {"key": ""}, {"key": None}, {"status": "failed"}, {"since": "today"}]
    async with office() as system:
        for filters in mistakes:
            with pytest.raises(SettingsError):
                await system.inspector.cancel_all(**filters)
        with pytest.raises(RequestRefusedError, match="these are Clock, bounce"):
            await system.inspector.cancel_all("Cloak")


async def test_retry_of_a_running_workflow_is_refused() -> None:
    async with office() as system:
        with pytest.raises(RequestRefusedError, match="neither failed nor cancelled"):
            await system.inspector.retry_workflow("Clock", "a2")


async def test_actions_need_the_permission_and_the_same_site() -> None:
    """M3."""
    async with office() as system, browser(system, actions=False) as visitor, browser(system, actions=True) as http:
        assert "Retry" not in (await visitor.get("workflows")).text
        for action in ("retry-all", "cancel-all", "retry-workflow?type=bounce&id=a1", "api/retry-all", "api/cancel-all"):
            assert (await visitor.post(action)).status_code == 403
            assert (await http.post(action, headers={"Sec-Fetch-Site": "cross-site"})).status_code == 403
            assert (await http.get(action)).status_code == 405


async def test_search_field_finds_a_job_by_its_id_alone() -> None:
    async with office() as system, browser(system, actions=False) as http:
        assert (await http.get("search?q=a1")).url.raw_path == b"/entity?type=bounce&id=a1"


async def test_failed_job_shows_its_traceback_but_no_secret() -> None:
    """M4."""
    async with TestSystem() as system, browser(system, actions=False) as http:
        system.serve(log_in)
        await system.job(log_in, id="a").start(SecretStr("open-sesame"))
        await anyio.sleep(1)
        texts = [(await http.get(page)).text for page in ("workflows", "entity?type=log_in&id=a")]
        texts.append("\n".join(entity_lines(await system.inspector.entity("log_in", "a"))))
    assert [", in log_in" in text for text in texts] == [False, True, True]
    assert all("is wrong" in text and "sesame" not in text for text in texts)
