"""The search of the dashboard finds what is meant, and offers a choice if a name has several meanings."""

import anyio
import pytest

from casty_trio import Behaviors
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.jobs import Scan
from tests.web.dashboard.program import Note
from tests.web.dashboard.test_incidents import Visits, slowly
from tests.web.dashboard.test_pages import BASE, addresses, browser, dashboard, export, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


async def test_search_finds_what_people_type_and_paste() -> None:
    expected = {
        **dict.fromkeys(["Note/ann ", " Note/ ann\t", "note/ann", "/Note/ann", "/Note/ann ", " ann "], "Note ann Idle"),
        **dict.fromkeys(["Not", "note", "Note/", "/Note"], "Type Note 2 running"),
        "Note/bob ": "Note bob\N{OPEN BOX} Idle",
        "o": "Type Note Type export",
    }
    async with dashboard() as (system, http):
        system.serve(export)
        for entity_id in ("ann", "bob "):
            await system.entity(Note, entity_id).add("tea")
        for query, text in expected.items():
            assert text in words(await http.get("search", params={"q": query})), query
        assert "has a space at its start or its end" in words(await http.get("workflows?key=acme+"))


async def test_search_finds_a_node_and_a_queue() -> None:
    async with dashboard() as (system, http):
        system.serve(Scan)
        await anyio.sleep(6)
        for query, address in {"test": "actors?node=test", "scans": "queues"}.items():
            assert (await http.get("search", params={"q": query})).url == BASE + address


@pytest.mark.parametrize("bare_id", ["ann", "a/b/c", "Note/17", "/home/ann"])
async def test_search_finds_an_entity_by_its_bare_id(bare_id: str) -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, bare_id).add("tea")
        assert dict((await http.get("search", params={"q": bare_id})).url.params) == {"type": "Note", "id": bare_id}


@pytest.mark.parametrize("text", ["x" * 3000, "x" * 300 + "/1", "a\0b"], ids=["long", "long type", "NUL"])
async def test_text_that_no_store_can_have_is_not_found(text: str) -> None:
    async with dashboard() as (_, http):
        assert "Not found" in words(await http.get("search", params={"q": text}), 404)


async def test_whole_id_of_a_workflow_leads_to_its_page_and_a_start_to_the_list() -> None:
    async with dashboard() as (system, http):
        system.serve(Scan)
        for number in (1, 10, 11):
            await system.workflow(Scan, f"ord/2027/{number}").start("page", key="acme")
        assert dict((await http.get("search?q=ord/2027/1")).url.params) == {"type": "Scan", "id": "ord/2027/1"}
        assert dict((await http.get("search?q=ord/20")).url.params) == {"prefix": "ord/20"}


async def test_name_with_several_meanings_gets_a_choice() -> None:
    async with dashboard() as (system, http):
        system.serve(Scan)
        system.spawn(Behaviors.sharded(Visits))
        await system.entity(Note, "test").add("tea")
        await system.proxy(Visits, "test").add(False)
        await system.workflow(Scan, "test").start("page", key="acme")
        page = await http.get("search?q=test")
    assert {"actors?node=test", *(f"entity?type={each}&id=test" for each in ("Note", "Visits", "Scan"))} <= addresses(page)


async def test_bare_id_is_found_among_many_types() -> None:
    async with dashboard() as (system, http):
        for number in range(12):
            system.spawn(Behaviors.sharded(type(f"Counter{number}", (Visits,), {"__module__": __name__}), num_shards=1))
        await system.entity(Note, "ann").add("tea")
        assert (await http.get("search?q=ann")).url.params["type"] == "Note"


async def test_search_finds_a_running_entity_while_the_store_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").add("tea")
        for method in ("read", "find"):
            monkeypatch.setattr(system.store.runs, method, slowly)
        assert (await http.get("search?q=ann")).url == f"{BASE}entity?type=Note&id=ann"
        text = words(await http.get("search?q=bob"))
    assert "The store is slow" in text
    assert "Not found" not in text


async def test_search_names_the_slow_store_if_only_entities_cannot_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async with dashboard() as (system, http):
        await system.settle()
        monkeypatch.setattr(system.store, "read", slowly)
        assert "The store is slow" in words(await http.get("search?q=ann"))


async def test_search_finds_a_stored_entity_whose_type_no_member_has() -> None:
    async with dashboard() as (earlier, _):
        await earlier.entity(Note, "ann").add("tea")
    async with TestSystem(store=earlier.store) as system, browser(system) as http:
        assert "tea" in words(await http.get("search?q=Note/ann"))


@pytest.mark.parametrize("page", ["search?q=Zoë/x", "search?q=export/Zoë", "workflows?type=Zoë", "actors?node=Zoë"])
async def test_unknown_name_is_not_found_and_is_quoted_as_typed(page: str) -> None:
    async with dashboard() as (system, http):
        system.serve(export)
        response = await http.get(page)
    assert "<h1>Not found</h1>" in response.text
    assert "Zoë" in response.text
