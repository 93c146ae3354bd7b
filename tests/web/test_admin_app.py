"""The admin app: probes, the JSON API, and who may use them."""

from __future__ import annotations

from typing import Any

import anyio
import httpx
import pytest
from fastapi import FastAPI
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from casty_trio import Entity, web
from casty_trio.env import RealEnv
from casty_trio.errors import SettingsError
from casty_trio.testing import TestSystem
from casty_trio.web.admin.json_api import ACTIONS, QUESTIONS
from casty_trio.web.admin.login import SESSION_SECONDS

pytestmark = pytest.mark.anyio

TOKEN = "a-token-of-enough-characters"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
REMOTE = "192.0.2.1"


class Safe(Entity[str], num_shards=1):
    async def put(self, text: str) -> None:
        self.state = text


def connect(app: ASGIApp, peer: str = "127.0.0.1", url: str = "http://127.0.0.1:8558") -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(peer, 4711)), base_url=url)


def mounted(**options: Any) -> FastAPI:
    app = FastAPI()
    app.mount("/ops/admin", web.admin_app(**options))
    return app


async def test_probes_follow_the_life_of_a_node() -> None:
    system = TestSystem()
    http, seen = connect(web.admin_app(system), REMOTE), list[tuple[int, int, str]]()

    async def probe() -> None:
        live, ready = await http.get("/live"), await http.get("/ready")
        seen.append((live.status_code, ready.status_code, ready.text.strip()))

    await probe()
    async with system:
        system.on_shutdown("before-leave", probe)
        system.on_shutdown("actors", probe)
        await probe()
    await probe()
    expected = [(200, 503, "joining"), (200, 200, "ready"), (200, 503, "leaving"), (200, 503, "left"), (503, 503, "ended")]
    assert seen == expected


async def test_app_without_a_system_is_live_and_not_ready() -> None:
    http = connect(web.admin_app(lambda: None))
    responses = [await http.get(path) for path in ("/live", "/ready", "/metrics", "/api/top")]
    assert [each.status_code for each in responses] == [200, 503, 503, 503]
    assert "lifespan" in responses[-1].text


async def test_mounted_app_finds_the_system_in_the_state_of_the_lifespan(entity_system: TestSystem) -> None:
    app = mounted(token=TOKEN)

    async def with_state(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, "state": {"pool": object(), "system": entity_system}}, receive, send)  # as a server does

    http = connect(with_state)
    assert (await http.get("/ops/admin/ready")).status_code == 200
    assert len((await http.get("/ops/admin/api/cluster", headers=BEARER)).json()["members"]) == 1


async def test_strangers_get_only_probes_and_metrics_without_ids_and_states(entity_system: TestSystem) -> None:
    """M3."""
    entity_system.serve(Safe)
    await entity_system.entity(Safe, "hidden-id").put("hidden-state")
    paths = ["/", "/entity?type=Safe&id=hidden-id", *(f"/api/{name.replace('_', '-')}" for name in QUESTIONS)]
    for token, status in ((None, 403), (TOKEN, 401)):
        http = connect(web.admin_app(entity_system, token=token, actions=True), REMOTE)
        assert {(await http.get(path)).status_code for path in paths} == {status}
        assert {(await http.post(f"/api/{name}")).status_code for name in ACTIONS} == {status}
        for path in ("/live", "/ready", "/metrics"):
            response = await http.get(path)
            assert (response.status_code, "hidden" in response.text) == (200, False)


@pytest.mark.parametrize(
    ("peer", "url", "headers", "reason"),
    [
        ("127.0.0.1", "http://localhost:1", {}, None),
        ("::1", "http://[::1]:1", {}, None),
        ("::ffff:127.0.0.1", "http://127.0.0.1", {}, None),
        (REMOTE, "http://127.0.0.1:1", {}, "not bound to loopback"),
        ("127.0.0.1", "http://10.0.0.1:1", {"Host": "localhost"}, "not bound to loopback"),
        ("127.0.0.1", "http://127.0.0.1:1", {"Host": "localhost.example.com:1"}, "Host"),
        ("127.0.0.1", "http://127.0.0.1:1", {"Host": "127.0.0.1.example.com"}, "Host"),
        ("127.0.0.1", "http://127.0.0.1:1", {"X-Forwarded-For": "127.0.0.1"}, "proxy"),
        ("127.0.0.1", "http://127.0.0.1:1", {"Forwarded": f"for={REMOTE}"}, "proxy"),
    ],
)
async def test_only_local_requests_need_no_token(peer: str, url: str, headers: dict[str, str], reason: str | None) -> None:
    response = await connect(web.admin_app(), peer, url).get("/api/nothing", headers=headers)
    assert response.status_code == (403 if reason else 404)
    assert reason is None or (reason in response.text and "token=" in response.text)


async def test_protected_app_needs_no_token() -> None:
    assert (await connect(web.admin_app(protected=True), REMOTE).get("/api/nothing")).status_code == 404


async def test_app_with_a_token_requires_it_also_on_loopback() -> None:
    http = connect(web.admin_app(token=TOKEN, protected=True))
    for wrong in (b"", b"Bearer ", b"Bearer \xff", f"Basic {TOKEN}".encode(), f"Bearer {TOKEN[:-1]}".encode()):
        response = await http.get("/api/nothing", headers={b"Authorization": wrong, b"Cookie": b"a=\xff"})
        assert (response.status_code, "Authorization: Bearer" in response.text) == (401, True)
    assert (await http.get("/api/nothing", headers=BEARER)).status_code == 404


@pytest.mark.parametrize("token", ["", "short", " " * 20, b"x" * 20])
def test_weak_token_is_refused(token: Any) -> None:
    with pytest.raises(SettingsError, match="at least 16 characters"):
        web.admin_app(token=token)


async def test_browser_logs_in_and_returns_to_its_page() -> None:
    http = connect(mounted(token=TOKEN), REMOTE, "https://example.com")
    page = await http.get("/ops/admin/nothing?id=1&x=2", headers={"Accept": "text/html"})
    assert page.status_code == 401
    assert 'action="/ops/admin/login"' in page.text
    assert 'value="/ops/admin/nothing?id=1&amp;x=2"' in page.text
    wrong = await http.post("/ops/admin/login", data={"token": "guess", "next": '/ops/admin/"><b>'})
    assert (wrong.status_code, "<b>" in wrong.text, len(http.cookies)) == (401, False, 0)
    response = await http.post("/ops/admin/login", data={"token": TOKEN, "next": "/ops/admin/nothing"})
    cookie = response.headers["set-cookie"]
    assert response.headers["location"] == "/ops/admin/nothing"
    assert {"HttpOnly", "SameSite=lax", "Secure", "Path=/ops/admin"} <= set(cookie.split("; "))
    assert TOKEN not in cookie
    assert (await http.get("/ops/admin/nothing")).status_code == 404


@pytest.mark.parametrize("target", ["https://example.org/", "//example.org", "/\\example.org", "/\t/example.org"])
async def test_login_leads_to_no_other_site(target: str) -> None:
    response = await connect(web.admin_app(token=TOKEN)).post("/login", data={"token": TOKEN, "next": target})
    assert response.headers["location"] in ("/", "/%5Cexample.org", "/%09/example.org")


async def test_cookie_counts_on_other_nodes_until_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    response = await connect(web.admin_app(token=TOKEN)).post("/login", data={"token": TOKEN})
    cookie, now = response.headers["set-cookie"].partition(";")[0], RealEnv().wall_time()

    async def status(token: str, cookie: str) -> int:
        return (await connect(web.admin_app(token=token)).get("/nothing", headers={"Cookie": cookie})).status_code

    assert await status(TOKEN, cookie) == 404
    assert await status(f"{TOKEN}-new", cookie) == await status(TOKEN, cookie.replace("=", "=9")) == 401
    monkeypatch.setattr(RealEnv, "wall_time", lambda _: now + SESSION_SECONDS + 1)
    assert await status(TOKEN, cookie) == 401


async def test_endless_login_form_is_refused() -> None:
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request", "body": b"a" * 1_000, "more_body": True}

    async def send(message: Message) -> None:
        sent.append(message)

    await web.admin_app(token=TOKEN)({"type": "http", "method": "POST", "path": "/login", "headers": []}, receive, send)
    assert sent[0]["status"] == 413


async def test_actions_are_off_by_default() -> None:
    response = await connect(web.admin_app()).post("/api/down?node=a")
    assert (response.status_code, "actions=True" in response.text) == (403, True)


async def test_get_starts_no_action() -> None:
    assert (await connect(web.admin_app(actions=True)).get("/api/down?node=a")).status_code == 405


@pytest.mark.parametrize(
    ("method", "headers", "is_refused"),
    [
        ("POST", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, True),
        ("POST", {"Sec-Fetch-Site": "same-site"}, True),
        ("POST", {"Origin": "http://127.0.0.1:9"}, True),
        ("POST", {"Origin": "null"}, True),
        ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "cors"}, True),
        ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, False),
        ("POST", {"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example.com"}, False),
        ("POST", {"Origin": "http://127.0.0.1:8558"}, False),
    ],
)
async def test_pages_of_other_sites_can_only_link(method: str, headers: dict[str, str], is_refused: bool) -> None:
    response = await connect(web.admin_app(actions=True)).request(method, "/api/nothing", headers=headers)
    assert response.status_code == (403 if is_refused else 404)


async def test_responses_forbid_inline_scripts_frames_and_caches() -> None:
    headers = (await connect(web.admin_app()).get("/api/nothing")).headers
    assert {"default-src 'none'", "frame-ancestors 'none'"} <= set(headers["content-security-policy"].split("; "))
    assert "unsafe" not in headers["content-security-policy"]
    assert (headers["cache-control"], headers["x-content-type-options"]) == ("no-store", "nosniff")


async def test_api_answers_each_question_of_the_inspector(entity_system: TestSystem) -> None:
    entity_system.serve(Safe)
    await entity_system.entity(Safe, "../a/b?<c>").put("gold")
    http = connect(mounted(system=entity_system))
    entity = await http.get("/ops/admin/api/entity", params={"type": "Safe", "id": "../a/b?<c>"})
    assert entity.json()["state"]["json"] == "gold"
    for path in ("cluster", "history", "top?limit=3&type=Safe", "tree", "dead-letters", "set-aside?after=1", "store"):
        assert (await http.get(f"/ops/admin/api/{path}")).json()


@pytest.mark.parametrize(
    ("request_line", "status", "advice"),
    [
        ("GET entity?type=Safe", 400, "are: type, id"),
        ("GET top?limit=many", 400, "limit"),
        ("GET top?limit=0", 400, "limit must be"),
        ("POST drain?node=nobody", 409, "nobody"),
    ],
)
async def test_api_explains_wrong_arguments(entity_system: TestSystem, request_line: str, status: int, advice: str) -> None:
    method, path = request_line.split()
    with anyio.fail_after(10):
        response = await connect(web.admin_app(entity_system, actions=True)).request(method, f"/api/{path}")
    assert (response.status_code, advice in response.text) == (status, True)
