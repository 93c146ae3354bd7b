"""A page shows no all-clear and no empty value for something that it could not read."""

import re
from http import HTTPStatus
from typing import Any

import anyio
import httpx
import pytest

from casty_trio import Actor, Behaviors, Every, Workflow, kept, web
from casty_trio._cli.entity_details import entity_lines
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.monitoring.workflows.jobs import Scan
from tests.web.dashboard.program import Note
from tests.web.dashboard.test_pages import BASE, PAGES, addresses, attempt, browser, dashboard, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

ALL_CLEARS = ["running normally", "Nothing is stuck", "No failures", "are empty", "All quiet", "No dead letters"]


async def no_database(*_: object) -> None:
    raise ConnectionError("no database")


@pytest.mark.parametrize("incident", ["drained", "silent"])
def test_node_that_does_not_see_all_members_gives_no_all_clear(incident: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            if incident == "drained":
                await nodes.systems["n1"].leave()
            else:
                nodes.split(["n1"], ["n2"])
            async with browser(nodes.systems["n1"]) as http:
                for page in PAGES if incident == "drained" else ["", "entities", "messages", "entity?type=Note&id=ann"]:
                    text = (await http.get(page)).text
                    assert ("is in no cluster" if incident == "drained" else "n2 did not reply") in text, page
                    assert (">Live<" in text) == (incident == "silent")
                    assert [each for each in [*ALL_CLEARS, "Not running"] if each in text] == [], page

    run(scenario)


async def test_store_that_cannot_be_read_is_not_shown_as_empty_or_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        await system.settle()
        for owner, method in ((system.store, "list_messages"), (system.store.runs, "find")):
            monkeypatch.setattr(owner, method, no_database)
        entity = words(await http.get("entity?type=Note&id=ann"))
        assert "The state cannot be read" in entity
        assert [each for each in ("No stored", "No events", "nothing is stored") if each in entity] == []
        assert "The store cannot be read" in words(await http.get(""))
        assert "Store Unreadable" in words(await http.get("store"))
        assert "The store cannot be read" in words(await http.get("search?q=order-17"))


class Visits(Actor):
    count = kept(int)

    async def add(self, stops: bool) -> None:
        self.count += 7
        if stops:
            self.ctx.passivate()

    async def add_later(self) -> None:
        self.ctx.schedule_kept("visit", 3600, self.add, stops=False)
        self.ctx.schedule_kept("hourly", Every(hours=1), self.add, stops=True)


@pytest.mark.parametrize(
    ("stops", "status", "in_outage"), [(False, "Idle", "int 7"), (True, "Not running", "Cannot be read")]
)
async def test_kept_value_is_shown_unless_it_cannot_be_read(
    stops: bool, status: str, in_outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with dashboard() as (system, http):
        system.spawn(Behaviors.sharded(Visits))
        await system.proxy(Visits, "ann").add(stops)
        await system.settle()
        text = words(await http.get("entity?type=Visits&id=ann"))
        assert f"ann {status}" in text
        assert "State int 7" in text
        monkeypatch.setattr(system.store, "read", no_database)
        assert f"State {in_outage}" in words(await http.get("entity?type=Visits&id=ann"))


async def test_kept_timer_is_shown_with_its_call() -> None:
    async with dashboard() as (system, http):
        system.spawn(Behaviors.sharded(Visits))
        await system.proxy(Visits, "ann").add_later()
        await system.settle()
        text = words(await http.get("entity?type=Visits&id=ann"))
        printed = "\n".join(entity_lines(await system.inspector.entity("Visits", "ann")))
    assert "visit add(stops=false)" in text
    assert "hourly (recurring) add(stops=true), every 1 h" in text
    assert "add(stops=true), every 1 h" in printed


class Offer(Workflow[None, None]):
    async def run(self, _: None) -> None:
        with anyio.move_on_after(60):
            await self.ctx.receive(str)
        raise KeyError


@pytest.mark.parametrize("gets_message", [False, True])
async def test_paused_workflow_waits_for_no_timer(gets_message: bool) -> None:
    async with dashboard() as (system, http):
        system.serve(Offer)
        offer = system.workflow(Offer, "1")
        await offer.start(None)
        await system.settle()
        assert "timer Waiting" in words(await http.get("entity?type=Offer&id=1"))
        if gets_message:
            await offer.send("yes")
        await system.advance(120)
        assert "timer Waiting" not in words(await http.get("entity?type=Offer&id=1"))
        info = await offer.info()
    assert (info.status, info.waits_for) == ("paused", ())


async def test_id_that_has_never_existed_has_no_node_and_no_shard() -> None:
    async with dashboard() as (_, http):
        text = words(await http.get("search?q=Note/nobody"))
    assert "Nothing runs and nothing is stored under this id" in text
    assert "Shard" not in text


async def test_entity_whose_messages_wait_long_is_named_although_they_are_few() -> None:
    async with dashboard() as (system, http), anyio.create_task_group() as calls:
        for _ in range(90):
            calls.start_soon(attempt, system.entity(Note, "ann").ponder)
        await anyio.sleep(20)
        assert "running normally" in words(await http.get(""))
        await anyio.sleep(20)
        assert "Flooded Note/ann has 45 queued messages" in words(await http.get(""))
        calls.cancel_scope.cancel()


@pytest.mark.parametrize(("address", "status"), [("nothing", 404), ("a/b/c.html", 404), ("a%2Fb", 404), ("discard", 405)])
async def test_browser_gets_the_navigation_at_a_wrong_address(address: str, status: int) -> None:
    async with dashboard() as (_, http):
        page = await http.get(address, headers={"Accept": "text/html"})
        assert "The dashboard has no page at this address" in words(page, status)
        assert {BASE, f"{BASE}queues", f"{BASE}static/dashboard.css"} <= {
            str(page.url.join(each)) for each in addresses(page)
        }
        assert (await http.get(address)).text == HTTPStatus(status).phrase


@pytest.mark.parametrize("ending", ["crash", "leave"])
def test_only_a_lost_member_is_a_warning_for_an_hour_and_is_listed_for_a_day(ending: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2", "n3")
            if ending == "crash":
                sim.host("n3").crash()
            else:
                await nodes.systems["n3"].leave()
            await anyio.sleep(60)
            nodes.start("n4")  # it knows of the loss only from the others
            await nodes.wait_formed("n1", "n2", "n4")
            async with browser(nodes.systems["n4"]) as http:
                notes = ["last 24 hours: n3", "Lost n3 was declared down at"]
                for hours, expected in ((0, notes), (1, notes[:1]), (23, [])):
                    for name in nodes.systems:
                        sim.host(name).skew(hours * 3600)
                    text = words(await http.get(""))
                    assert [each for each in notes if each in text] == (expected if ending == "crash" else [])

    run(scenario)


async def slowly(*_: object) -> None:
    await anyio.sleep(60)


async def test_read_that_only_takes_too_long_is_called_slow_on_each_page(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        await system.settle()
        for owner, method in ((system.store, "list_messages"), (system.store, "set_aside"), (system.store.runs, "find")):
            monkeypatch.setattr(owner, method, slowly)
        assert re.search("Running, with 1 warning.*Slow The store is slow", words(await http.get("")))
        for page in ("workflows", "messages", "store", "entity?type=Note&id=ann"):
            response = await http.get(page)
            assert "The store is slow" in words(response), page
            assert 'class="badge bad"' not in response.text, page


async def test_count_that_has_not_ended_shows_lower_bounds_and_no_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").write("tea")
        monkeypatch.setattr(system.store, "states", slowly)
        text = words(await http.get("store"))
    assert re.search(r"counting has taken too long.*Note \? \? ≥ 1 ", text)


async def test_no_kind_of_problem_is_folded_completely() -> None:
    async with dashboard() as (system, http), anyio.create_task_group() as calls:
        await system.entity(Note, "ann").invite("bob")
        calls.start_soon(attempt, system.entity(Note, "eve").hang)
        for number in range(3):
            await attempt(system.entity(Note, str(number)).fail, "no tea")
        await anyio.sleep(6)
        shown = words(await http.get("")).partition("2 more")
        calls.cancel_scope.cancel()
    assert re.search("Stuck Note/eve.*Set aside MemoryStore.*Failed Note/", shown[0])
    assert shown[2].count("has failed once") == 2


def test_one_late_reply_of_a_member_is_only_a_warning() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            async with browser(nodes.systems["n1"]) as http:
                sim.host("n2").pause()
                text = words(await http.get(""))
                sim.host("n2").resume()
            assert re.search("Running, with 1 warning.*Silent n2", text)

    run(scenario)


async def test_commit_that_waits_is_a_warning_before_it_is_severe(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http), anyio.create_task_group() as calls:
        await system.entity(Note, "ann").add("tea")
        commit = system.store.commit

        async def commit_slowly(commits: Any) -> Any:
            await anyio.sleep(8)
            return await commit(commits)

        monkeypatch.setattr(system.store, "commit", commit_slowly)
        calls.start_soon(attempt, system.entity(Note, "ann").add, "more")
        for pause, expected in ((1.2, "Running, with.*Slow MemoryStore"), (4, "attention.*Stalled MemoryStore")):
            await anyio.sleep(pause)
            assert re.search(expected, words(await http.get("")))
        monkeypatch.undo()


async def test_store_that_hangs_becomes_severe_although_no_entity_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        system.serve(Scan)
        await system.settle()
        monkeypatch.setattr(system.store.runs, "exchange", slowly)
        for pause, expected in ((3, "Running, with.*Slow MemoryStore"), (5, "attention.*Stalled MemoryStore")):
            await anyio.sleep(pause)
            assert re.search(expected, words(await http.get("")))
        monkeypatch.undo()


async def test_wrong_address_that_bypasses_the_login_names_neither_system_nor_node() -> None:
    async with dashboard() as (system, _):
        transport = httpx.ASGITransport(web.admin_app(system, token="t" * 32))
        async with httpx.AsyncClient(transport=transport, headers={"Accept": "text/html"}) as http:
            assert (await http.get("http://dashboard/two%0Alines")).text == "Not Found"
