"""An action of the dashboard happens once, and the next page says what has happened."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import httpx
import pytest

from casty_trio import ClusteredActorSystem, Workflow
from casty_trio.testing import Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.web.dashboard.test_incidents import no_database, slowly
from tests.web.dashboard.test_pages import browser, dashboard, export, words
from tests.web.test_arguments_of_actions import busy_office, facts, forms

pytestmark = pytest.mark.anyio

virtual_time = pytest.mark.usefixtures("autojump_clock")


async def form_of(http: httpx.AsyncClient, page: str, action: str) -> tuple[str, dict[str, str]]:
    return next(form for form in forms(await http.get(page)) if form[0].partition("?")[0] == action)


async def test_form_that_reaches_two_nodes_concurrently_starts_one_run(tmp_path: Path) -> None:
    """M3."""
    async with (
        ClusteredActorSystem("shop", store=tmp_path / "db") as first,
        ClusteredActorSystem("shop", store=tmp_path / "db") as second,
    ):
        first.serve(export)
        await first.schedules.info("export")
        address, fields = await form_of(browser(first, actions=True), "schedules", "trigger-schedule")

        async def send(system: ClusteredActorSystem) -> None:
            assert "DoneThe schedule" in words(await browser(system, actions=True).post(address, data=fields))

        async with anyio.create_task_group() as clicks:
            for system in (first, second, second):
                clicks.start_soon(send, system)
        assert (await first.schedules.info("export")).started == 1


@virtual_time
@pytest.mark.parametrize(
    ("page", "action", "notice"),
    [
        ("entity?type=Note&id=bob", "discard", "The message is discarded"),
        ("messages?after=2", "retry", "The message gets another attempt"),
        ("workflows?status=failed", "retry-workflow", "Letter/failed-2 has got the request"),
        ("workflows?status=paused", "resume-all", "workflows have got the request"),
        ("schedules?prefix=n&after=", "trigger-schedule", "DoneThe schedule"),
        ("schedules?prefix=n", "delete-schedule", "The schedule nightly is deleted"),
    ],
)
async def test_form_leads_back_with_one_notice_and_a_repetition_changes_nothing(page: str, action: str, notice: str) -> None:
    async with busy_office() as (system, http):
        address, fields = await form_of(http, page, action)
        response = await http.post(address, data=fields)
        assert str(response.url).endswith(page)
        assert notice in words(response)
        assert notice not in words(await http.get(page))
        before = await facts(system)
        assert notice in words(await http.post(address, data=fields))
        assert await facts(system) == before


@virtual_time
async def test_concurrent_forms_do_not_displace_each_other_in_a_slow_store(monkeypatch: pytest.MonkeyPatch) -> None:
    async with busy_office() as (system, http):
        commit = system.store.commit

        async def commit_slowly(commits: Any) -> Any:
            await anyio.sleep(0.05)
            return await commit(commits)

        async def send(once: int) -> None:
            response = await http.post("pause-queue?name=mail", data={"once": once}, follow_redirects=False)
            assert response.status_code == 303

        monkeypatch.setattr(system.store, "commit", commit_slowly)
        async with anyio.create_task_group() as clicks:
            for once in range(20):
                clicks.start_soon(send, once)


@virtual_time
async def test_action_does_not_start_if_its_form_cannot_be_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    async with busy_office() as (system, http):
        address, fields = await form_of(http, "messages", "discard")
        before = await facts(system)
        with monkeypatch.context() as outage:
            outage.setattr(system.store, "read", no_database)
            assert "has not started the action" in words(await http.post(address, data=fields), 503)
        assert await facts(system) == before


@virtual_time
@pytest.mark.parametrize(("read", "title"), [(slowly, "The store is slow"), (no_database, "The store is unavailable")])
async def test_failed_action_names_the_store(read: Any, title: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with busy_office() as (system, http):
        address, fields = await form_of(http, "messages", "discard")
        with monkeypatch.context() as outage:
            outage.setattr(system.store, "read", read)
            text = words(await http.post(address, data=fields), 503)
    assert title in text
    assert "Offline" not in text


@virtual_time
async def test_notice_has_its_time() -> None:
    async with busy_office() as (_, http):
        text = words(await http.post("pause-queue?name=mail"))
    assert re.search(r"The queue mail is paused\. at [\d-]+ \d\d:\d\d:\d\d UTC", text)


@virtual_time
async def test_action_that_has_failed_in_doubt_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async with busy_office() as (system, http):
        address, fields = await form_of(http, "messages", "discard")
        monkeypatch.setattr(system.store, "resolve", lambda *_, **__: no_database())
        assert (await http.post(address, data=fields)).status_code == 503
        assert "may still take effect" in words(await http.post(address, data=fields), 409)


@virtual_time
async def test_only_the_choice_removes_a_limit() -> None:
    async with dashboard(actions=True) as (system, http):
        system.serve(export)
        await system.settle()
        address, fields = await form_of(http, "queues", "set-queue-limits")
        for wrong in [{"limit": each} for each in ("", "abc", "2.5", "inf", "1e30")] + [{"limit": "3", "no_limit": "true"}]:
            response = await http.post(address, data=fields | wrong)
            assert f"cannot be {wrong['limit']!r}: either enter a whole number from 1" in words(response, 400)
        for choice, limit in (({"limit": " 3.0"}, 3), ({"limit": "", "no_limit": "true"}, None)):
            await http.post(address, data=fields | choice)
            assert (await system.queues.info("export")).limit == limit


class Buggy(Workflow[str, None]):
    async def run(self, key: str) -> None:
        raise KeyError(key)


@virtual_time
async def test_paused_workflow_that_a_cancellation_does_not_end_offers_force() -> None:
    async with TestSystem() as system, browser(system, actions=True) as http:
        system.serve(Buggy)
        await system.workflow(Buggy, "1").start("tea")
        await system.settle()
        assert "Its status is now paused" in words(await http.post("resume?type=Buggy&id=1"))
        await http.post("cancel?type=Buggy&id=1")
        await system.settle()
        assert "only End by force ends it" in words(await http.get("entity?type=Buggy&id=1"))
        assert "Cancel 1 paused" not in words(await http.get("workflows?status=paused"))
        address, fields = await form_of(http, "workflows?status=paused", "cancel")
        assert "Its status is now cancelled" in words(await http.post(address, data=fields))


@virtual_time
@pytest.mark.parametrize("action", ["drain", "down"])
async def test_last_member_is_not_removed_also_while_the_store_is_away(action: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard(actions=True) as (system, http):
        address, fields = await form_of(http, "", action)
        monkeypatch.setattr(system.store, "read", no_database)
        assert "no other member could take over" in words(await http.post(address, data=fields), 400)


@pytest.mark.parametrize("action", ["drain", "down"])
def test_question_that_is_older_than_a_restart_spares_the_new_process(action: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            async with browser(nodes.systems["n2"], actions=True) as http:
                address, fields = await form_of(http, "", action)
                sim.host("n1").terminate()
                await nodes.wait_ended("n1")
                nodes.start("n1")
                await nodes.wait_formed("n1", "n2")
                assert "n1 has joined again" in words(await http.post(address, data=fields), 400)
                assert nodes.agreed("n1", "n2")

                address, fields = await form_of(http, "", action)
                await http.post(address, data=fields)
                await nodes.wait_formed("n2")

    run(scenario)


def test_member_that_is_down_does_not_count_as_another_member() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            nodes.split(["n1"], ["n2"])
            async with browser(nodes.systems["n1"], actions=True) as http:
                await http.post("down?node=n2", follow_redirects=False)
                assert "no other member could take over" in words(await http.post("down?node=n1"), 400)

    run(scenario)


@virtual_time
async def test_form_leads_to_no_other_site() -> None:
    async with busy_office() as (_, http):
        post = partial(http.post, "pause-queue?name=mail", follow_redirects=False)
        for back in ("//localhost/", "https://localhost/queues", "../queues"):
            assert (await post(data={"back": back})).headers["location"] == "queues"


@virtual_time
async def test_form_saves_only_the_limits_that_its_user_has_changed() -> None:
    async with dashboard(actions=True) as (system, http):
        system.serve(export)
        await system.settle()
        address, fields = await form_of(http, "queues", "set-queue-limits")
        await system.queues.set_limits("export", limit=4, limit_per_key=3)
        assert "nothing was saved" in words(await http.post(address, data=fields))
        assert "now has the limit 7 in the whole cluster." in words(await http.post(address, data=fields | {"limit": "7"}))
        queue = await system.queues.info("export")
        assert (queue.limit, queue.limit_per_key) == (7, 3)


@virtual_time
async def test_question_about_a_list_warns_if_it_cancels_paused_workflows() -> None:
    async with busy_office() as (_, http):
        for status, warns in (("paused", True), ("", True), ("running", False)):
            question = re.search(
                r"Cancel \d \w+ workflows\?(.*?)This applies", words(await http.get(f"workflows?status={status}"))
            )
            assert question is not None
            assert ("it pauses again" in question[1]) == warns


@virtual_time
@pytest.mark.parametrize("page", ["messages", "entity?type=Note&id=bob"])
async def test_question_about_a_message_names_its_recipient(page: str) -> None:
    async with busy_office() as (_, http):
        text = words(await http.get(page))
    assert "Discard the message to Note/bob? welcome(" in text
    assert "Retry the message to Note/bob? It gets welcome(" in text
