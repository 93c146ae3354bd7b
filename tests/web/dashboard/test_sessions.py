"""Logging in to the dashboard, and out of it."""

import time
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem, web
from casty_trio._base.env import RealEnv
from casty_trio._monitoring import dashboard_records
from casty_trio.settings import AccessSettings
from casty_trio.testing import Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.web.dashboard.test_incidents import no_database
from tests.web.dashboard.test_pages import words
from tests.web.test_admin_app import TOKEN, connect

pytestmark = pytest.mark.anyio


def worker(
    system: ClusteredActorSystem | ClusterClient | Callable[[], None], cookies: httpx.Cookies | None = None
) -> httpx.AsyncClient:
    """A browser at a new app, which shares no memory with the others."""
    http = connect(web.admin_app(system, token=TOKEN, actions=True))
    http.follow_redirects = True
    http.headers["Accept"] = "text/html"
    http.cookies.update(cookies)
    return http


async def log_in(system: ClusteredActorSystem) -> httpx.Cookies:
    http = worker(system)
    assert "Log out" in words(await http.get(f"/?token={TOKEN}"))
    return http.cookies


async def opens(system: ClusteredActorSystem | ClusterClient, cookies: httpx.Cookies) -> bool:
    return (await worker(system, cookies).get("/api/cluster")).is_success


async def test_logout_ends_the_session_on_all_nodes_and_clients_and_after_a_restart(tmp_path: Path) -> None:
    """M3."""
    store, settings = tmp_path / "db", AccessSettings(client_inspect=True)
    async with (
        ClusteredActorSystem("shop", store=store, settings=settings) as first,
        ClusteredActorSystem("shop", store=store, settings=settings) as second,
        ClusterClient(system_name="shop", store=store) as client,
    ):
        ended, other = await log_in(first), await log_in(first)
        http = worker(client, ended)
        assert "Admin token" in words(await http.post("/logout"), 401)
        assert not http.cookies
        assert [await opens(each, ended) for each in (first, second, client)] == [False] * 3
    async with ClusteredActorSystem("shop", store=store) as restarted:
        assert [await opens(restarted, each) for each in (ended, other)] == [False, True]


@pytest.mark.parametrize("has_store", [True, False])
async def test_logout_counts_after_later_ones_have_displaced_it(
    has_store: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dashboard_records, "MAX_ENTRIES", 2)
    async with ClusteredActorSystem("shop", store=tmp_path / "db" if has_store else None) as system:
        ended = [await log_in(system) for _ in range(3)]
        for cookies in reversed(ended):
            await worker(system, cookies).post("/logout")
        monkeypatch.setattr(RealEnv, "wall_time", lambda _: time.time() + 1)
        assert [await opens(system, each) for each in (*ended, await log_in(system))] == [False, False, False, True]


async def test_logout_without_a_system_says_that_it_is_not_stored(entity_system: TestSystem) -> None:
    http = worker(lambda: None, await log_in(entity_system))
    assert "the logout could not be stored" in words(await http.post("/logout"), 401)


async def test_logout_counts_on_a_drained_node(tmp_path: Path) -> None:
    async with (
        ClusteredActorSystem("shop", store=tmp_path / "db") as member,
        ClusteredActorSystem("shop", store=tmp_path / "db") as drained,
    ):
        await drained.leave()
        cookies = await log_in(drained)
        await worker(member, cookies).post("/logout")
        assert not await opens(drained, cookies)


def test_logout_counts_on_all_nodes_without_a_store() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            cookies = await log_in(nodes.systems["n1"])
            await worker(nodes.systems["n1"], cookies).post("/logout")
            assert not await opens(nodes.systems["n2"], cookies)

    run(scenario)


async def test_login_and_logout_work_while_the_store_is_away(
    entity_system: TestSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as outage:
        for method in ("read", "claim"):
            outage.setattr(entity_system.store, method, no_database)
        cookies = await log_in(entity_system)
        assert "the logout could not be stored" in words(await worker(entity_system, cookies).post("/logout"), 401)
        assert not await opens(entity_system, cookies)
    assert not await opens(entity_system, cookies)


async def test_login_page_leads_to_the_overview(entity_system: TestSystem) -> None:
    http = worker(entity_system)
    assert 'value="/login"' in (await http.get("/login")).text
    assert "running normally" in words(await http.post("/login", data={"token": TOKEN, "next": "/login"}))


async def test_form_says_why_it_is_shown(entity_system: TestSystem) -> None:
    http = worker(entity_system)
    assert "The token in this link is wrong" in words(await http.get("/?token=wrong"), 401)
    response = await http.post("/discard?number=1", headers={"Referer": "http://127.0.0.1:8558/entity?id=a/b"})
    assert "the action was not carried out" in words(response, 401)
    assert 'value="/entity?id=a/b"' in response.text


async def test_other_site_cannot_log_out(entity_system: TestSystem) -> None:
    http = worker(entity_system, await log_in(entity_system))
    assert (await http.post("/logout", headers={"Sec-Fetch-Site": "cross-site"})).status_code == 403
