"""A page shows no all-clear and no empty value for something that it could not read, and the search finds what is meant."""

import anyio
import pytest

from casty_trio import Actor, Behaviors, kept
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.web.dashboard.program import Note
from tests.web.dashboard.test_pages import PAGES, attempt, browser, dashboard, export, words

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
        assert "visit add(stops=false)" in words(await http.get("entity?type=Visits&id=ann"))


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


async def test_search_finds_what_people_type_and_paste() -> None:
    expected = {
        **dict.fromkeys(["Note/ann ", " Note/ ann\t", "note/ann", "/Note/ann", "/Note/ann "], "Note ann Idle"),
        **dict.fromkeys(["Not", "note", "Note/", "/Note"], "Type Note 2 running"),
        "Note/bob ": "Note bob\N{OPEN BOX} Idle",
        "o": "Matching types Note export",
    }
    async with dashboard() as (system, http):
        system.serve(export)
        for entity_id in ("ann", "bob "):
            await system.entity(Note, entity_id).add("tea")
        for query, text in expected.items():
            assert text in words(await http.get("search", params={"q": query})), query
        assert "has a space at its start or its end" in words(await http.get("workflows?key=acme+"))


@pytest.mark.parametrize("page", ["search?q=Nope/1", "search?q=export/1", "workflows?type=Nope", "actors?node=n9"])
async def test_unknown_name_is_not_called_a_refusal(page: str) -> None:
    async with dashboard() as (system, http):
        system.serve(export)
        assert "<h1>Not found</h1>" in (await http.get(page)).text
