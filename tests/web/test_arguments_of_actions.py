"""An action of the JSON API or the dashboard refuses each argument that it does not apply (J16)."""

import re
from collections.abc import Iterable, Iterator
from functools import wraps
from html import unescape
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest
from starlette.routing import BaseRoute, Mount, Route
from starlette.types import Message

from casty_trio import Every, web
from casty_trio.cluster import Inspector
from casty_trio.errors import AskTimeoutError
from casty_trio.testing import TestSystem
from tests.cli.test_bulk_actions import office, print_labels, statuses
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

BULK_ACTIONS = ("retry-all", "resume-all", "cancel-all")
QUERIES = {
    ("retry", "discard"): "number=1",
    ("drain", "down"): "node=a",
    ("retry-workflow", "resume", "cancel"): "type=Letter&id=a",
    BULK_ACTIONS: "type=Letter",
    ("pause-queue", "resume-queue", "reset-queue-limits"): "name=mail",
    ("set-queue-limits",): "name=mail&limit=2&limit_per_key=1",
    ("pause-schedule", "resume-schedule", "trigger-schedule", "delete-schedule"): "name=nightly",
}
ROUTES = {f"{base}{name}": query for names, query in QUERIES.items() for name in names for base in ("/", "/api/")}
ROUTES["/api/delete-queue"] = "name=mail"


@pytest.fixture
def action(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Replaces all actions of the inspector. A route has no other way to change something."""
    mock = AsyncMock(return_value=0)
    for path in ROUTES:
        name = path.rpartition("/")[2].replace("-", "_")
        keep_signature = wraps(getattr(Inspector, name))  # the API takes its parameters from there
        monkeypatch.setattr(Inspector, name, keep_signature(lambda *_, **__: mock()))
    return mock


def changing_paths(routes: Iterable[BaseRoute]) -> Iterator[str]:
    for route in routes:
        if isinstance(route, Mount):
            yield from (route.path + path for path in changing_paths(route.routes))
        else:
            assert isinstance(route, Route)
            if route.methods != {"GET", "HEAD"}:
                yield route.path


async def test_table_has_each_route_that_changes_something() -> None:
    assert set(changing_paths(web.admin_app(actions=True).routes)) == {*ROUTES, "/login"}  # that one only sets a cookie


@pytest.mark.parametrize(
    ("suffix", "body", "advice"),
    [
        pytest.param("&kye=a", None, "parameters of this route are: .*{name}", id="unknown"),
        pytest.param("&kye", None, "parameters of this route are: .*{name}", id="unknown without a value"),
        pytest.param("&{name}=2", None, "send one request for each value", id="repeated"),
        pytest.param("", "data", "send one request for each value|use query parameters", id="repeated in a form"),
        pytest.param("", "json", "use query parameters", id="misplaced in JSON"),
        pytest.param("", "files", "use query parameters", id="misplaced in a multipart body"),
    ],
)
async def test_wrong_argument_is_refused(action: AsyncMock, suffix: str, body: str | None, advice: str) -> None:
    """J16."""
    async with TestSystem() as system, browser(system, actions=True) as http:
        for path, query in ROUTES.items():
            name = query.partition("=")[0]
            content: dict[str, Any] = {body: {name: "2"}} if body else {}
            response = await http.post(f"{path}?{query}{suffix.format(name=name)}", **content)
            assert re.search(advice.format(name=name), words(response, 400)), path
    action.assert_not_called()


@pytest.mark.parametrize("body", ["", "{}", "{ }\n", "null"])
async def test_requests_of_the_table_are_accepted_without_a_mistake(action: AsyncMock, body: str) -> None:
    async with TestSystem() as system, browser(system, actions=True) as http:
        for path, query in ROUTES.items():
            await http.post(f"{path}?{query}", content=body, follow_redirects=False)
    assert action.await_count == len(ROUTES)


@pytest.mark.parametrize("base", ["", "api/"])
async def test_bulk_action_without_a_filter_needs_all(base: str) -> None:
    """J16."""
    mistakes = dict.fromkeys(["", "all=false", "as_of=1e12"], "all=true") | {"all=": "all", "all=true&key=": "empty filter"}
    async with office() as system, browser(system, actions=True) as http:
        before = await statuses(system)
        for name in BULK_ACTIONS:
            for query, advice in mistakes.items():
                assert advice in words(await http.post(f"{base}{name}?{query}"), 400)
        assert await statuses(system) == before


async def test_dashboard_refuses_an_unclear_flag_and_the_arguments_of_other_routes(action: AsyncMock) -> None:
    async with TestSystem() as system, browser(system, actions=True) as http:
        assert "true or false" in words(await http.post("cancel?type=a&id=a&force=yes"), 400)
        for argument in ("id=a", "reason=a", "force=true"):
            assert "is unknown" in words(await http.post(f"cancel-all?type=a&{argument}"), 400)
    action.assert_not_called()


async def test_form_that_is_cut_off_changes_nothing(action: AsyncMock) -> None:
    received: list[Message] = [{"type": "http.request", "body": b"prefix=a", "more_body": True}, {"type": "http.disconnect"}]
    headers = [(b"content-type", b"application/x-www-form-urlencoded")]
    scope = {"type": "http", "method": "POST", "path": "/cancel-all", "query_string": b"", "headers": headers}
    send = AsyncMock()
    async with TestSystem() as system:
        await web.admin_app(system, protected=True, actions=True)(scope, AsyncMock(side_effect=received), send)
    assert (send.call_args_list[0].args[0]["status"], action.called) == (400, False)


def forms(page: httpx.Response) -> Iterator[tuple[str, dict[str, str]]]:
    for address, content in re.findall(r'<form method="post" action="(.*?)">(.*?)</form>', page.text, re.DOTALL):
        yield unescape(address), {name: unescape(text) for name, text in re.findall('name="(.*?)" value="(.*?)"', content)}


async def test_forms_of_the_dashboard_are_accepted(action: AsyncMock) -> None:
    pages = ["workflows", "workflows?status=paused&queue=mail", "entity?type=Letter&id=paused", "queues", "schedules"]
    async with office() as system, browser(system, actions=True) as http:
        await system.schedules.set("nightly", print_labels, Every(hours=24))
        for page in pages:
            action.reset_mock()
            for address, fields in forms(await http.get(page)):
                assert (await http.post(address, data=fields, follow_redirects=False)).status_code == 303, address
            assert action.called, page


@pytest.mark.parametrize("base", ["", "api/"])
async def test_failed_bulk_action_reports_its_progress(action: AsyncMock, base: str) -> None:
    error = AskTimeoutError("no reply")
    error.add_note("At least 100 of the workflows have got the request to cancel.")
    action.side_effect = error
    async with TestSystem() as system, browser(system, actions=True) as http:
        assert "At least 100" in words(await http.post(f"{base}cancel-all?all=true"), 503)
