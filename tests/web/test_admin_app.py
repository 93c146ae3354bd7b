"""The admin app: probes, the JSON API, and who may use them."""

import re
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any

import anyio
import httpx
import pytest
from fastapi import FastAPI
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, web
from casty_trio._base.env import RealEnv
from casty_trio.errors import SettingsError
from casty_trio.testing import TestSystem
from casty_trio.web._admin.json_api import ACTIONS, QUERIES
from casty_trio.web._admin.login import SESSION_SECONDS
from casty_trio.web._admin.tokens import LINK_PERIOD

pytestmark = pytest.mark.anyio

TOKEN = "a-token-of-enough-characters"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
REMOTE = "192.0.2.1"
SECRET, NEW_SECRET = bytes(range(32)), bytes(range(1, 33))


class Safe(Entity[str], num_shards=1):
    async def put(self, text: str) -> None:
        self.state = text


def connect(app: ASGIApp, peer: str = "127.0.0.1", url: str = "http://127.0.0.1:8558") -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(peer, 4711)), base_url=url)


def mounted(**options: Any) -> FastAPI:
    app = FastAPI()
    app.mount("/ops/admin", web.admin_app(**options))
    return app


def behind_proxy(app: ASGIApp, prefix: str) -> ASGIApp:
    async def remove_prefix(scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["path"].startswith(f"{prefix}/")
        await app({**scope, "path": scope["path"].removeprefix(prefix)}, receive, send)

    return remove_prefix


def destination(response: httpx.Response) -> str:
    return str(response.url.join(response.headers["location"]))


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
    http = connect(web.admin_app(lambda: None, protected=True))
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
    paths = ["/", "/entity?type=Safe&id=hidden-id", *(f"/api/{name.replace('_', '-')}" for name in QUERIES)]
    for token in (None, TOKEN):
        http = connect(web.admin_app(entity_system, token=token, actions=True))  # from loopback, as a proxy does
        assert {(await http.get(path)).status_code for path in paths} == {401}
        assert {(await http.post(f"/api/{name}")).status_code for name in ACTIONS} == {401}
        for path in ("/live", "/ready", "/metrics"):
            response = await http.get(path)
            assert (response.status_code, "hidden" in response.text) == (200, False)


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


async def shown_link(app: ASGIApp, caplog: pytest.LogCaptureFixture, path: str = "/") -> str:
    """The link that an app prints or logs when it refuses a request, if it runs in a terminal."""
    caplog.clear()
    with redirect_stderr(Terminal()) as terminal:
        assert (await connect(app).get(path, headers={"Host": "stranger.example"})).status_code == 401
    [link] = re.findall(r"dashboard at (\S+)", caplog.text + terminal.getvalue())
    return str(link)


async def accepts(app: ASGIApp, link: str) -> bool:
    return (await connect(app).get(link)).status_code == 303


async def test_app_without_a_token_logs_a_link_that_logs_in(caplog: pytest.LogCaptureFixture) -> None:
    http = connect(app := mounted())
    link = await shown_link(app, caplog, "/ops/admin/")
    assert link.startswith("http://127.0.0.1:8558/ops/admin/?token=")  # not at the host that the stranger has named
    assert destination(await http.get(link)) == "http://127.0.0.1:8558/ops/admin/"
    assert (await http.get("/ops/admin/nothing")).status_code == 404


async def test_generated_token_is_a_bearer_token(caplog: pytest.LogCaptureFixture) -> None:
    token = (await shown_link(app := web.admin_app(), caplog)).partition("=")[2]
    assert (await connect(app).get("/api/nothing", headers={"Authorization": f"Bearer {token}"})).status_code == 404


async def test_app_of_a_running_node_prints_its_token_to_the_terminal_immediately(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    with redirect_stderr(Terminal()) as terminal:
        app = web.admin_app(entity_system)
    assert await accepts(app, re.findall(r"/\?token=\w+", terminal.getvalue())[0])
    assert "token=" not in caplog.text


async def test_without_a_terminal_the_log_names_a_command_instead_of_the_token(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    """M3."""
    await connect(web.admin_app(entity_system)).get("/")
    assert f"casty-trio login-link http://127.0.0.1:8558/ --system {entity_system.name}" in caplog.text
    assert "token=" not in caplog.text + "".join(capsys.readouterr())


async def test_token_that_is_logged_before_the_start_ends_with_it(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    systems = [None]
    link = await shown_link(app := web.admin_app(lambda: systems[-1]), caplog)
    systems.append(entity_system)
    assert not await accepts(app, link)


async def test_link_leaves_no_token_for_the_access_log_of_the_server() -> None:
    app, logged = mounted(token=TOKEN), []

    async def server(scope: Scope, receive: Receive, send: Send) -> None:
        await app(scope, receive, send)
        logged.append(scope["query_string"])

    assert await accepts(server, f"/ops/admin/entity?id=a&token={TOKEN}")
    assert logged == [b"id=a"]


async def test_nodes_and_clients_of_one_store_generate_one_token(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with (
        ClusteredActorSystem("shop", store=tmp_path / "db") as first,
        ClusteredActorSystem("shop", store=tmp_path / "db") as second,
        ClusterClient(system_name="shop", store=tmp_path / "db") as client,
        ClusteredActorSystem("shop", store=tmp_path / "other") as other,
    ):
        link = await shown_link(web.admin_app(first), caplog)
        assert [await accepts(web.admin_app(each), link) for each in (second, client, other)] == [True, True, False]


async def test_generated_token_is_valid_as_long_as_the_secret(caplog: pytest.LogCaptureFixture) -> None:
    apps = [web.admin_app(ClusteredActorSystem("shop", secret=each)) for each in (SECRET, [NEW_SECRET, SECRET], NEW_SECRET)]
    link = await shown_link(apps[0], caplog)
    assert [await accepts(app, link) for app in apps] == [True, True, False]


async def test_process_without_a_secret_says_that_its_token_is_its_own(caplog: pytest.LogCaptureFixture) -> None:
    link = await shown_link(web.admin_app(ClusteredActorSystem("shop")), caplog)
    assert "only in this process" in caplog.text
    assert not await accepts(web.admin_app(ClusteredActorSystem("shop")), link)


async def test_given_token_replaces_the_generated_one_and_is_not_logged(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    link = await shown_link(web.admin_app(entity_system), caplog)
    caplog.clear()
    assert not await accepts(web.admin_app(entity_system, token=TOKEN), link)
    assert "dashboard at" not in caplog.text


async def test_refused_requests_repeat_the_link_rarely(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    http = connect(web.admin_app())
    for now in (0, 1, LINK_PERIOD - 1, LINK_PERIOD, LINK_PERIOD + 1):
        monkeypatch.setattr(RealEnv, "wall_time", lambda _, now=now: now)
        await http.get("/")
    assert caplog.text.count("dashboard at") == 2


@pytest.mark.parametrize(("page", "target"), [("/entity?id=a%2Fb&", "/entity?id=a%2Fb"), ("//example.org/?", "/")])
async def test_link_leads_to_its_page_without_the_token(page: str, target: str) -> None:
    response = await connect(web.admin_app(token=TOKEN)).get(f"http://localhost{page}token={TOKEN}")
    assert destination(response) == f"http://localhost{target}"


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
    assert 'action="./login"' in page.text
    assert 'value="/nothing?id=1&amp;x=2"' in page.text
    wrong = await http.post("/ops/admin/login", data={"token": "guess", "next": '/ops/admin/"><b>'})
    assert (wrong.status_code, "<b>" in wrong.text, len(http.cookies)) == (401, False, 0)
    response = await http.post("/ops/admin/login", data={"token": TOKEN, "next": "/nothing"})
    cookie = response.headers["set-cookie"]
    assert destination(response) == "https://example.com/ops/admin/nothing"
    assert {"HttpOnly", "SameSite=lax", "Secure"} <= set(cookie.split("; "))
    assert [each.path for each in http.cookies.jar] == ["/ops/admin"]
    assert TOKEN not in cookie
    assert (await http.get("/ops/admin/nothing")).status_code == 404


@pytest.mark.parametrize("by_link", [False, True])
@pytest.mark.parametrize("page", ["/?a=1", "/entity?id=..%2Fb", "/api/top?limit=1"])
@pytest.mark.parametrize("mount", ["", "/ops/admin"])
@pytest.mark.parametrize("prefix", ["", "/tools/casty"])
async def test_login_stays_below_its_prefix(prefix: str, mount: str, page: str, by_link: bool) -> None:
    """M3: neither the token nor the cookie goes to the application at the root."""
    http = connect(behind_proxy(mounted(token=TOKEN) if mount else web.admin_app(token=TOKEN), prefix))
    url = f"https://example.com{prefix}{mount}{page}"
    if by_link:
        response = await http.get(f"{url}&token={TOKEN}")
    else:
        form = await http.get(url, headers={"Accept": "text/html"})
        [(action, target)] = re.findall(r'action="(.*?)".*name="next".*?value="(.*?)"', form.text, re.DOTALL)
        response = await http.post(form.url.join(action), data={"token": TOKEN, "next": target})
    assert destination(response) == url
    assert [each.path.startswith(prefix + mount) for each in http.cookies.jar] == [True]
    assert "there is no system yet" in (await http.get(url)).text.lower()


@pytest.mark.parametrize("path", ["/login", "/drain", "/api/drain"])
async def test_refusal_behind_a_proxy_that_replaces_the_host_names_the_setting(path: str) -> None:
    response = await connect(web.admin_app(token=TOKEN)).post(path, headers={"Origin": "http://tools.internal"})
    assert (response.status_code, "proxy_set_header Host $http_host" in response.text) == (403, True)


@pytest.mark.parametrize(
    "target", ["/../a", "/%2e%2E/a", "https://example.org/", "//example.org", "/\\example.org", "/\t/example.org"]
)
async def test_login_leads_to_no_other_site(target: str) -> None:
    response = await connect(web.admin_app(token=TOKEN)).post("/login", data={"token": TOKEN, "next": target})
    assert response.headers["location"] in ("./", "./%5Cexample.org", "./%09/example.org")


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
    response = await connect(web.admin_app(token=TOKEN)).post("/api/down?node=a", headers=BEARER)
    assert (response.status_code, "actions=True" in response.text) == (403, True)


async def test_get_starts_no_action() -> None:
    assert (await connect(web.admin_app(protected=True, actions=True)).get("/api/down?node=a")).status_code == 405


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
    response = await connect(web.admin_app(protected=True, actions=True)).request(method, "/api/nothing", headers=headers)
    assert response.status_code == (403 if is_refused else 404)


async def test_responses_forbid_inline_scripts_frames_and_caches() -> None:
    headers = (await connect(web.admin_app()).get("/api/nothing")).headers
    assert {"default-src 'none'", "frame-ancestors 'none'"} <= set(headers["content-security-policy"].split("; "))
    assert "unsafe" not in headers["content-security-policy"]
    assert (headers["cache-control"], headers["x-content-type-options"]) == ("no-store", "nosniff")


async def test_api_serves_each_query_of_the_inspector(entity_system: TestSystem) -> None:
    entity_system.serve(Safe)
    await entity_system.entity(Safe, "../a/b?<c>").put("gold")
    http = connect(mounted(system=entity_system, protected=True))
    entity = await http.get("/ops/admin/api/entity", params={"type": "Safe", "id": "../a/b?<c>"})
    assert entity.json()["state"]["json"] == "gold"
    for path in (
        "cluster",
        "history",
        "top?limit=3&type=Safe",
        "tree",
        "dead-letters",
        "retrying",
        "set-aside?after=1",
        "store",
    ):
        assert (await http.get(f"/ops/admin/api/{path}")).json()


@pytest.mark.parametrize(
    ("request_line", "status", "advice"),
    [
        ("GET entity?type=Safe", 400, "are: type, id"),
        ("GET top?limit=many", 400, "limit"),
        ("GET workflows?since=yesterday", 400, "2030-01-31T14:30:00Z"),
        ("GET top?limit=0", 400, "limit must be"),
        ("POST drain?node=nobody", 409, "nobody"),
    ],
)
async def test_api_explains_wrong_arguments(entity_system: TestSystem, request_line: str, status: int, advice: str) -> None:
    method, path = request_line.split()
    http = connect(web.admin_app(entity_system, protected=True, actions=True))
    with anyio.fail_after(10):
        response = await http.request(method, f"/api/{path}")
    assert (response.status_code, advice in response.text) == (status, True)


@pytest.mark.parametrize("page", ["/workflows/", "/api/top/?limit=1"])
@pytest.mark.parametrize("mount", ["", "/ops/admin"])
async def test_trailing_slash_stays_below_the_prefix(mount: str, page: str) -> None:
    http = connect(behind_proxy(mounted(protected=True) if mount else web.admin_app(protected=True), "/tools"))
    url = f"https://example.com/tools{mount}{page}"
    assert destination(await http.get(url)) == "".join(url.rsplit("/", 1))
