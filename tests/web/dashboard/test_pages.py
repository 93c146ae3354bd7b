"""The pages of the dashboard, by HTTP and in virtual time. The app is mounted under a prefix."""

import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from html import unescape
from typing import Any

import anyio
import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from casty_trio import Behaviors, ClusteredActorSystem, Cron, Queue, job, web
from casty_trio.errors import AskError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.web.dashboard.program import HOSTILE_IDS, Note

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

BASE = "http://dashboard/a/prefix/"
PAGES = ["", "type?name=Note", "entities", "entity?type=Note&id=ann", "actors", "messages", "store", "workflows"]
PAGES += ["queues", "schedules"]


def browser(system: ClusteredActorSystem | Callable[[], None], *, actions: bool = False) -> httpx.AsyncClient:
    app = Starlette(routes=[Mount("/a/prefix", web.admin_app(system, protected=True, actions=actions))])
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=BASE, follow_redirects=True)


@asynccontextmanager
async def dashboard(*, actions: bool = False) -> AsyncIterator[tuple[TestSystem, httpx.AsyncClient]]:
    async with TestSystem() as system, browser(system, actions=actions) as http:
        system.serve(Note)
        yield system, http


def words(response: httpx.Response, status: int = 200) -> str:
    """The text of a page, without its markup."""
    assert response.status_code == status, response.text
    return " ".join(unescape(re.sub(r"<[^>]*>", "", response.text)).split())


def addresses(response: httpx.Response, attributes: str = "href|src") -> set[str]:
    return {unescape(each) for each in re.findall(rf' (?:{attributes})="([^"#]+)"', response.text)}


async def attempt(method: Callable[..., Any], *arguments: object) -> None:
    with suppress(AskError):
        await method(*arguments)


async def test_all_links_lead_to_pages_and_files_under_the_prefix() -> None:
    async with dashboard() as (system, http):
        await anyio.sleep(6)
        await system.entity(Note, "ann").write("tea")
        found = {address for page in PAGES for address in addresses(await http.get(page))}
        assert {"static/dashboard.css", "static/dashboard.js", "type?name=Note", "entity?type=Note&id=ann"} <= found
        for address in found:
            url = httpx.URL(BASE).join(address)
            assert str(url).startswith(BASE)
            assert (await http.get(url)).status_code == 200, address


async def test_a_new_cluster_is_healthy_and_its_pages_say_that_they_are_empty() -> None:
    async with dashboard() as (_, http):
        text = " ".join([words(await http.get(page)) for page in PAGES])
    for expected in ("running normally", "No calls yet", "Nothing is stuck", "No stored state", "No dead letters"):
        assert expected in text


async def test_a_stuck_entity_is_named_with_its_line_and_its_mailbox() -> None:
    async with dashboard() as (system, http), anyio.create_task_group() as calls:
        calls.start_soon(attempt, system.entity(Note, "ann").hang)
        await anyio.sleep(6)
        calls.start_soon(attempt, system.entity(Note, "ann").write, "next")
        await anyio.sleep(1)
        assert re.search(r"Stuck Note/ann has been in hang for 7 s.*program\.py", words(await http.get("")))
        assert re.search(r"Current message.*hang.*waits here.*program\.py.*Mailbox.*next", words(await http.get(PAGES[3])))
        calls.cancel_scope.cancel()


async def test_a_flooded_entity_is_named() -> None:
    async with dashboard() as (system, http), anyio.create_task_group() as calls:
        for _ in range(101):
            calls.start_soon(attempt, system.entity(Note, "ann").hang)
        await anyio.sleep(2)
        assert "Flooded Note/ann has 100 queued messages" in words(await http.get(""))
        calls.cancel_scope.cancel()


async def test_a_failing_entity_is_named_with_its_error_until_it_has_recovered() -> None:
    async with dashboard() as (system, http):
        for _ in range(5):
            await attempt(system.entity(Note, "ann").fail, "no tea")
        assert re.search("Failing Note/ann has failed 5 times ValueError.*no tea", words(await http.get("")))
        assert re.search(r"Methods.* fail 5 0 5 ", words(await http.get("type?name=Note")))
        await anyio.sleep(61)
        assert "running normally" in words(await http.get(""))


async def test_the_page_of_an_entity_has_its_state_timers_and_events() -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").write("tea")
        text = words(await http.get("search", params={"q": "Note/ann"}))
    assert re.search(r'State .*\{ "lines": \[ "tea" \] \} Events .*Written.*"line": "tea".*Timers .*reminder.* in 2 h', text)


async def test_an_event_is_shown_after_many_changes_without_events() -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").write("tea")
        for _ in range(30):
            await system.entity(Note, "ann").add("more")
        assert "Written #" in words(await http.get(PAGES[3]))


async def test_ids_and_states_are_escaped() -> None:
    async with dashboard() as (system, http):
        for entity_id, shown in HOSTILE_IDS.items():
            await system.entity(Note, entity_id).write(entity_id)
            page = await http.get("search", params={"q": f"Note/{entity_id}"})
            assert f"Note {shown} Idle" in words(page)
            assert not re.search("<script>|<img src=/|[\x1b\u202e]", page.text)


async def test_the_tree_shows_actors_and_types() -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").read()
        system.spawn(Behaviors.ignore(), "janitor")
        text = words(await http.get("actors"))
    assert "janitor Idle" in text
    assert re.search("Note ?1 entity", text)


async def test_overview_warns_of_a_message_that_was_set_aside_until_it_is_discarded() -> None:
    async with dashboard(actions=True) as (system, http):
        await system.entity(Note, "ann").invite("bob")
        await system.settle()
        await anyio.sleep(6)
        overview = await http.get("")
        assert "Set aside MemoryStore keeps 1 message that could not be handled" in words(overview)
        assert '<a class="name" href="messages">' in overview.text
        [message] = (await system.inspector.set_aside()).messages
        await system.inspector.discard(message.number)
        await anyio.sleep(6)
        assert "could not be handled" not in words(await http.get(""))


async def test_message_that_is_tried_again_is_shown_with_its_error_until_it_is_discarded() -> None:
    async with dashboard(actions=True) as (system, http):
        await system.entity(Note, "ann").trouble("bob", "no tea")
        await system.advance(600)
        await anyio.sleep(6)
        assert "Retrying MemoryStore keeps 1 failed message for another attempt" in words(await http.get(""))
        for page in ("entity?type=Note&id=bob", "messages"):
            waiting = words(await http.get(page))
            assert re.search("ValueError: no tea Waiting after 10 failures next attempt in 3.* Retry now", waiting)
        [address] = (each for each in addresses(await http.get("messages"), "action") if each.startswith("discard"))
        assert "Nothing waits for another attempt" in words(await http.post(address))


@pytest.mark.parametrize(("action", "lines"), [("retry", 2), ("discard", 1)])
async def test_a_button_resolves_a_message_that_was_set_aside(action: str, lines: int) -> None:
    async with dashboard(actions=True) as (system, http):
        await system.entity(Note, "ann").invite("bob")
        await system.settle()
        await system.entity(Note, "bob").write("open")
        [address] = (each for each in addresses(await http.get("messages"), "action") if each.startswith(action))
        assert "Nothing was set aside" in words(await http.post(address))
        await system.settle()
        assert await system.entity(Note, "bob").read() == lines


async def test_pages_have_no_buttons_while_actions_are_off() -> None:
    async with dashboard() as (system, http):
        await system.entity(Note, "ann").invite("bob")
        await system.settle()
        for page in ("", "messages", "entity?type=Note&id=bob"):
            assert addresses(await http.get(page), "action") == {"search"}


@job(queue=Queue(limit=1), attempts=1, schedule=Cron("0 3 1 1 *"))
async def export() -> None:
    raise ConnectionError


@pytest.mark.parametrize("actions", [False, True])
@pytest.mark.parametrize(
    "page",
    [
        "workflows",
        "entity?type=export&id=failed",
        "entity?type=export&id=delayed",
        "queues",
        "schedules",
        "messages",
        "entity?type=Note&id=bob",
    ],
)
async def test_page_has_its_buttons_or_names_the_option_for_them(page: str, actions: bool) -> None:
    async with dashboard(actions=actions) as (system, http):
        system.serve(export)
        await system.job(export, id="failed").start()
        await system.job(export, id="delayed", delay=3600).start()
        await system.entity(Note, "ann").invite("bob")
        await system.settle()
        response = await http.get(page)
    assert ('method="post"' in response.text) == actions
    assert ("--http-actions" in words(response)) != actions


async def test_a_wrong_address_gets_a_page_with_the_reason() -> None:
    async with dashboard(actions=True) as (_, http):
        assert "has the type Nope" in words(await http.get("type?name=Nope"), 404)
        assert "lacks the parameter id" in words(await http.get("entity?type=Note"), 400)
        assert "must be a number" in words(await http.get("messages?after=x"), 400)
        assert "n9" in words(await http.post("drain?node=n9"), 400)


async def test_a_page_says_that_there_is_no_system_yet_and_keeps_trying() -> None:
    async with browser(lambda: None) as http:
        page = await http.get("")
    assert "there is no system yet" in words(page, 503)
    assert "data-updates" in page.text
