"""The dashboard of real nodes in Chromium."""

import re
import signal
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Page, Route, expect

from casty_trio import Every
from casty_trio.errors import ActorFailedError
from tests.helpers.browser import page as page
from tests.monitoring.workflows.jobs import Nightly, Scan
from tests.stores.postgres import crash, postgres_server
from tests.web.dashboard.mail import run_job, send_invoice, send_reminder
from tests.web.dashboard.nodes import TOKEN, Nodes, running_nodes
from tests.web.dashboard.program import HOSTILE_IDS, Memo, Note
from tests.web.dashboard.proxy import proxy_to

pytestmark = pytest.mark.servers

PHONE = 360  # pixels
OVERFLOW = "[...document.querySelectorAll('html, .scroll')].some(each => each.scrollWidth > each.clientWidth)"
SMALL_TARGETS = "all => all.filter(each => Math.min(each.offsetWidth, each.offsetHeight) < 44).map(each => each.outerHTML)"


@pytest.fixture
def node(tmp_path: Path, page: Page) -> Iterator[Nodes]:
    with running_nodes(tmp_path, 1) as running:
        log_in(page, running)
        yield running


@pytest.fixture
def nodes(tmp_path: Path, page: Page) -> Iterator[Nodes]:
    with running_nodes(tmp_path, 3) as running:
        log_in(page, running)
        yield running


def log_in(page: Page, nodes: Nodes) -> None:
    """Get the cookie, without opening a page."""
    page.request.get(f"{nodes.urls['n1']}?token={TOKEN}")


def write(nodes: Nodes, entity_id: str, line: str) -> None:
    nodes.portal.call(nodes.client.entity(Note, entity_id).write, line)


def watch(page: Page, url: str) -> list[str]:
    """Collect errors of the console, which include those of the CSP, dialogs of scripts, and requests to other places."""
    findings: list[str] = []
    page.on("console", lambda message: findings.append(message.text))
    page.on("dialog", lambda dialog: findings.append(dialog.message))
    page.on("request", lambda request: None if request.url.startswith(url) else findings.append(request.url))
    return findings


def test_hostile_ids_and_states_are_shown_and_linked(node: Nodes, page: Page) -> None:
    url = node.urls["n1"]
    findings = watch(page, url)
    page.set_viewport_size({"width": PHONE, "height": 720})
    for entity_id in HOSTILE_IDS:
        write(node, entity_id, f"</pre>{entity_id}")
        node.portal.call(node.client.entity(Note, f"{entity_id[:900]}!").invite, f"{entity_id[:900]}?")
        with pytest.raises(ActorFailedError):
            node.portal.call(node.client.entity(Note, entity_id).fail, entity_id)
    for entity_id, shown in HOSTILE_IDS.items():
        page.goto(f"{url}entities")
        page.get_by_role("region", name="Failing").get_by_text(f"Note/{shown}", exact=True).click()
        expect(page.locator("h1")).to_have_text(shown)
        line = page.get_by_role("region", name="State").locator(".string")
        assert line.evaluate("element => JSON.parse(element.textContent)") == f"</pre>{entity_id}"
        assert not page.evaluate(OVERFLOW), shown
    for address in ("", "type?name=Note", "entities", "actors", "messages", "store"):
        page.goto(url + address)
        assert not page.evaluate(OVERFLOW), address
    assert findings == []


def test_search_offers_a_choice_and_finds_a_running_entity_while_the_store_is_locked(tmp_path: Path, page: Page) -> None:
    def search(text: str) -> None:
        page.get_by_role("textbox", name="Go to").fill(text)
        with page.expect_navigation():
            page.keyboard.press("Enter")

    with running_nodes(tmp_path, 1, "tests.web.dashboard.program:serve_with_memos") as node:
        log_in(page, node)
        for cls, entity_id in ((Note, "a/b/c"), (Note, "tea"), (Memo, "tea")):
            node.portal.call(node.client.entity(cls, entity_id).add, cls.__name__)
        page.goto(node.urls["n1"])
        search("tea")
        expect(page.get_by_role("list", name="Matches").get_by_role("link")).to_have_text(["Memo/tea", "Note/tea"])
        page.get_by_role("link", name="Memo/tea").click()
        expect(page.get_by_role("region", name="State")).to_contain_text('"Memo"')

        with closing(sqlite3.connect(tmp_path / "store.db")) as database:
            database.execute("BEGIN IMMEDIATE")
            node.portal.start_task_soon(node.client.entity(Note, "bob").write, "tea")
            expect(page.locator("main")).to_contain_text("cannot be read")
            search("a/b/c")
            expect(page.locator("h1")).to_have_text("a/b/c")


def test_an_update_keeps_focus_selection_scroll_position_and_typed_text(node: Nodes, page: Page) -> None:
    write(node, "a/b", "first")
    page.set_viewport_size({"width": 1100, "height": 400})
    page.goto(node.urls["n1"])
    page.keyboard.press("/")
    page.keyboard.type("Note/a/b\n")
    expect(page.locator("h1")).to_have_text("a/b")
    page.get_by_role("textbox").fill("half")
    link, events = page.get_by_role("link", name="n1"), page.locator(".timeline li")
    link.focus()
    events.locator(".string").select_text()
    position = page.evaluate("scrollTo(0, 60), scrollY")
    focused = page.evaluate_handle("document.activeElement")
    write(node, "a/b", "second")
    expect(events).to_have_count(2)
    assert page.evaluate("[String(getSelection()), scrollY]") == ['"first"', position]
    assert page.evaluate("focused => focused === document.activeElement", focused)
    expect(page.get_by_role("textbox")).to_have_value("half")


def test_a_question_and_a_list_stay_open_during_updates(node: Nodes, page: Page) -> None:
    for number in range(7):
        with pytest.raises(ActorFailedError):
            node.portal.call(node.client.entity(Note, str(number)).fail, "no")
    page.goto(node.urls["n1"])
    page.locator("summary").click()
    page.get_by_role("button", name="Drain").click()
    write(node, "ann", "first")
    expect(page.locator(".verdict")).to_contain_text("8 running entities")
    expect(page.get_by_role("dialog")).to_contain_text("Drain n1?")
    expect(page.locator("details .problems")).to_be_visible()


def test_the_overview_keeps_a_note_of_a_killed_node_and_then_shows_its_own_end(nodes: Nodes, page: Page) -> None:
    page.goto(nodes.urls["n1"])
    expect(page.locator(".verdict")).to_contain_text("3 of 3 members")
    nodes.processes["n3"].kill()
    expect(page.get_by_role("region", name="Health")).to_contain_text(re.compile(r"(Silent|Unreachable)\s+n3"))
    expect(page.locator(".verdict")).to_contain_text("2 of 2 members", timeout=60_000)
    expect(page.get_by_role("region", name="Health")).to_contain_text(re.compile(r"Lost\s+n3\s+was declared down at \d"))
    nodes.processes["n1"].kill()
    expect(page.get_by_role("alert")).to_contain_text("The node of this page does not reply")


def test_the_overview_names_a_stalled_store_until_it_works_again(node: Nodes, page: Page, tmp_path: Path) -> None:
    page.goto(node.urls["n1"])
    health = page.get_by_role("region", name="Health")
    with closing(sqlite3.connect(tmp_path / "store.db")) as database:
        database.execute("BEGIN IMMEDIATE")
        node.portal.start_task_soon(node.client.entity(Note, "ann").write, "tea")
        expect(health).to_contain_text(re.compile(r"Stalled\s+SqliteStore"))
    expect(health).not_to_contain_text("Stalled")


def test_a_member_is_drained_after_a_confirmation(nodes: Nodes, page: Page) -> None:
    page.goto(nodes.urls["n1"])
    member = page.get_by_role("region", name="Members").get_by_role("row").filter(has_text="n2")
    member.get_by_role("button", name="Drain").click()
    page.get_by_role("dialog").get_by_role("button", name="Drain").click()
    expect(page.locator(".verdict")).to_contain_text("2 of 2 members")
    expect(member).to_have_count(0)


def test_typed_limit_outlasts_updates_and_the_pages_of_jobs_fit_a_phone(tmp_path: Path, page: Page) -> None:
    with running_nodes(tmp_path, 1, "tests.monitoring.workflows.jobs:serve_all") as node:
        log_in(page, node)
        url, queues = node.urls["n1"], page.get_by_role("region", name="Queues")
        findings = watch(page, url)
        page.set_viewport_size({"width": PHONE, "height": 720})
        page.goto(f"{url}queues")
        page.get_by_role("button", name="Limits").click()
        page.get_by_label("In the whole cluster").fill("7")
        node.portal.call(partial(node.client.workflow(Scan, "1").start, "page", key="acme"))
        expect(queues).to_contain_text("1 of 2")
        page.get_by_role("button", name="Save").click()
        expect(queues).to_contain_text("1 of 7")
        assert not page.evaluate(OVERFLOW)
        node.portal.call(node.client.schedules.set, "x" * 900, Nightly, Every(hours=1))
        page.get_by_role("link", name="Schedules").click()
        expect(page.get_by_role("button", name="Delete")).to_be_visible()
        assert not page.evaluate(OVERFLOW)
        assert findings == []


@pytest.fixture
def outage(tmp_path: Path, page: Page, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """A node on which the jobs of two customers have failed."""
    monkeypatch.setenv("MAIL_OUTAGE", str(tmp_path / "outage"))
    (tmp_path / "outage").touch()
    with running_nodes(tmp_path, 1, "tests.web.dashboard.mail:serve") as node:
        log_in(page, node)
        node.portal.call(run_job, node.client, send_invoice, "acme", 17)
        node.portal.call(run_job, node.client, send_reminder, "zenith", 18)
        yield node


def test_failed_job_of_a_customer_is_found_understood_and_retried(outage: Nodes, page: Page, tmp_path: Path) -> None:
    findings = watch(page, outage.urls["n1"])
    page.set_viewport_size({"width": PHONE, "height": 720})
    page.goto(outage.urls["n1"])
    page.get_by_role("link", name="2 failed workflows").click()
    page.get_by_label("Key", exact=True).fill("acme")
    page.get_by_role("button", name="Last hour").click()
    page.wait_for_url(re.compile("key=acme"))
    expect(page.locator("tbody tr")).to_have_count(1)
    assert not page.evaluate(OVERFLOW)
    page.get_by_role("link", name="order-17").click()
    expect(page.get_by_role("region", name="Input")).to_contain_text('"order_id": 17')
    expect(page.get_by_role("region", name="Traceback")).to_contain_text("in deliver")
    (tmp_path / "outage").unlink()
    page.get_by_role("button", name="Retry").click()
    page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    expect(page.locator(".title")).to_contain_text("Completed")
    assert findings == []


def test_open_question_leaves_out_a_job_that_fails_meanwhile(outage: Nodes, page: Page) -> None:
    page.goto(f"{outage.urls['n1']}workflows?status=failed")
    page.get_by_role("button", name="Retry 2 failed").click()
    outage.portal.call(run_job, outage.client, send_invoice, "acme", 19)
    expect(page.get_by_role("link", name="Failed 3")).to_be_visible()
    page.get_by_role("dialog").get_by_role("button", name="Retry 2 failed").click()
    expect(page.locator("main")).to_contain_text("2 workflows have got the request")


def test_the_theme_follows_the_system_until_it_is_switched(node: Nodes, page: Page) -> None:
    light, dark = "rgb(250, 250, 250)", "rgb(11, 12, 14)"
    page.emulate_media(color_scheme="dark")
    page.goto(node.urls["n1"])
    expect(page.locator("html")).to_have_css("background-color", dark)
    page.get_by_role("button", name="Switch between light and dark").click()
    page.get_by_role("link", name="Store", exact=True).click()
    expect(page.locator("html")).to_have_css("background-color", light)


def test_the_login_leads_to_the_page_and_returns_when_it_has_expired(tmp_path: Path, page: Page) -> None:
    with running_nodes(tmp_path, 1) as node:
        findings = watch(page, node.urls["n1"])
        page.goto(f"{node.urls['n1']}store")
        page.get_by_label("Admin token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        expect(page.locator("h1")).to_have_text("Store")
        page.context.clear_cookies()
        expect(page.get_by_label("Admin token")).to_be_visible()
    assert [each for each in findings if "401" not in each] == []


def test_a_link_on_another_site_logs_in_and_leaves_no_token_in_the_address(node: Nodes, page: Page) -> None:
    page.context.clear_cookies()
    page.set_content(f'<a href="{node.urls["n1"]}store?token={TOKEN}">link</a>')
    page.get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("Store")
    assert page.url == f"{node.urls['n1']}store"


def test_run_of_an_agent_is_shown_as_requests_and_tools_with_tokens(tmp_path: Path, page: Page) -> None:
    from tests.web.dashboard.agent import ANSWER, Trip

    with running_nodes(tmp_path, 1, "tests.web.dashboard.agent:Trip") as node:
        log_in(page, node)
        trip = node.client.workflow(Trip, "may")
        node.portal.call(trip.start, "Oslo or Lisbon?")
        node.portal.call(trip.result)
        tokens = node.portal.call(trip.info).usage["output_tokens"]
        page.goto(f"{node.urls['n1']}entity?type=Trip&id=may")
        steps = page.locator(".timeline li")
        expect(page.locator(".facts")).to_contain_text(f"Output tokens{tokens}")
        expect(steps.nth(1)).to_contain_text(
            re.compile(r"planner.request.*took.*50 input tokens.*calls weather \(2 times\)", re.DOTALL)
        )
        expect(steps.filter(has_text='with {"city": "Oslo"}')).to_contain_text('→ {"degrees": 4}')
        expect(steps.nth(5)).to_contain_text("asks the model to try again: Use the code of the airport.")
        expect(steps.last).to_contain_text(ANSWER)


def test_drained_node_says_on_each_page_that_it_does_not_see_the_cluster(tmp_path: Path, page: Page) -> None:
    with running_nodes(tmp_path, 2) as nodes:
        log_in(page, nodes)
        page.goto(nodes.urls["n1"])
        page.get_by_role("row").filter(has_text="n1").get_by_role("button", name="Drain").click()
        expect(page.get_by_role("dialog")).to_contain_text("This node serves the page that you see")
        page.get_by_role("dialog").get_by_role("button", name="Drain").click()
        expect(page.locator("#live")).to_have_text("Cut off")
        page.get_by_role("link", name="Entities").click()
        expect(page.locator("main")).to_contain_text("n1 serves this page, but is in no cluster")
        expect(page.locator("main")).not_to_contain_text("Nothing is stuck")


def test_store_that_is_away_and_paused_updates_are_named(node: Nodes, page: Page, tmp_path: Path) -> None:
    page.goto(f"{node.urls['n1']}entity?type=Note&id=ann")
    expect(page.locator("main")).to_contain_text("Nothing runs and nothing is stored")
    with closing(sqlite3.connect(tmp_path / "store.db")) as database:
        database.execute("BEGIN IMMEDIATE")
        node.portal.start_task_soon(node.client.entity(Note, "bob").write, "tea")
        expect(page.get_by_role("region", name="State")).to_contain_text("Cannot be read")
    page.locator("#live").click()
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"The updates are paused. You see the data of \d"))


def test_double_click_and_logout_count_on_all_nodes_of_a_postgres_store(tmp_path: Path, page: Page) -> None:
    with (
        postgres_server(fsync=False) as server,
        running_nodes(tmp_path, 2, "tests.monitoring.workflows.jobs:serve_all", server.get_uri()) as nodes,
    ):
        page.goto(f"{nodes.urls['n1']}login")
        page.get_by_label("Admin token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("link", name="Schedules").click()
        page.get_by_role("button", name="Run now").click()
        with page.expect_request(re.compile("trigger-schedule")) as sent:
            page.get_by_role("dialog").get_by_role("button", name="Run now").dblclick(delay=20)
        expect(page.get_by_role("status")).to_contain_text("has started")

        cookies = {each["name"]: each["value"] for each in page.context.cookies()}
        with httpx.Client(base_url=nodes.urls["n2"], cookies=cookies, trust_env=False, timeout=30) as other:
            assert other.post("trigger-schedule?name=Nightly&prefix=&after=", data=sent.value.post_data_json).is_redirect
            assert nodes.portal.call(nodes.client.schedules.info, "Nightly").started == 1
            page.reload()
            expect(page.get_by_role("status")).to_have_count(0)
            page.get_by_role("button", name="Log out").click()
            expect(page.get_by_label("Admin token")).to_be_visible()
            assert other.get("schedules").status_code == 401


def test_question_about_limits_refuses_a_typo_forgets_it_and_keeps_the_focus(tmp_path: Path, page: Page) -> None:
    with running_nodes(tmp_path, 1, "tests.monitoring.workflows.jobs:serve_all") as node:
        log_in(page, node)
        page.goto(f"{node.urls['n1']}queues")
        limit, question = page.get_by_label("In the whole cluster"), page.get_by_role("dialog")
        page.get_by_role("button", name="Limits").click()
        limit.clear()
        limit.press_sequentially("abc\n")
        expect(question.locator("input:invalid")).to_have_count(1)

        limit.fill("77")
        for key in ["Tab"] * 7 + ["Shift+Tab"] * 7:
            page.keyboard.press(key)
            assert question.locator(":focus").count() == 1
        page.get_by_role("button", name="Back").click()
        page.get_by_role("button", name="Limits").click()
        expect(limit).to_have_value("2")

        limit.fill("3.0")
        page.get_by_label("No limit").last.check()
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_role("status")).to_contain_text(
            "now has the limit 3 in the whole cluster, and no limit for each key"
        )
        queue = node.portal.call(node.client.queues.info, "scans")
        assert (queue.limit, queue.limit_per_key) == (3, None)


def test_second_tap_of_a_double_tap_neither_confirms_nor_closes_the_question(node: Nodes, page: Page) -> None:
    node.portal.call(node.client.entity(Note, "ann").invite, "bob")
    page.set_viewport_size({"width": 390, "height": 720})
    page.goto(f"{node.urls['n1']}messages")
    expect(page.get_by_role("button", name="Discard")).to_be_visible()
    assert page.locator(".button:visible, .field:visible, .tabs a").evaluate_all(SMALL_TARGETS) == []
    browser = page.context.new_cdp_session(page)
    browser.send("Emulation.setTouchEmulationEnabled", {"enabled": True})
    browser.send("Animation.setPlaybackRate", {"playbackRate": 0})  # so each tap is quick, also on a busy machine
    opener, question = page.get_by_role("button", name="Discard").first, page.get_by_role("dialog")
    for button in (opener, opener, question.get_by_role("button", name="Discard"), question.get_by_text("Back")):
        box = button.bounding_box()
        assert box is not None
        finger = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        browser.send("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [finger]})
        browser.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
        expect(question).to_contain_text("Discard the message to Note/bob?")

    browser.send("Animation.setPlaybackRate", {"playbackRate": 1})
    question.get_by_role("button", name="Discard").click()
    expect(page.get_by_role("status")).to_have_text(re.compile(r"The message is discarded. at "))


@pytest.fixture
def scans(tmp_path: Path, page: Page) -> Iterator[Nodes]:
    """A node whose queue has the limit 2, and 5 for each key. The page shows it."""
    with running_nodes(tmp_path, 1, "tests.monitoring.workflows.jobs:serve_all") as node:
        log_in(page, node)
        page.goto(f"{node.urls['n1']}queues")
        yield node


def test_limit_that_is_typed_after_a_tab_replaces_the_value(scans: Nodes, page: Page) -> None:
    page.get_by_role("button", name="Limits").focus()
    for key in ("Enter", "Tab", "Tab", "5", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("status")).to_contain_text("The queue scans now has the limit 5 in the whole cluster.")
    assert scans.portal.call(scans.client.queues.info, "scans").limit == 5


def test_resumed_page_is_live_only_after_its_immediate_update(scans: Nodes, page: Page) -> None:
    page.clock.install(time=0)
    page.clock.pause_at(3600)  # no timer of the page fires
    page.reload()
    page.locator("#live").click()
    scans.portal.call(scans.client.queues.pause, "scans")
    with page.expect_request(page.url):
        assert page.locator("#live").evaluate("live => (live.click(), live.textContent)") == "Updating"
    page.clock.resume()
    expect(page.get_by_role("button", name="Resume", exact=True)).to_be_visible()
    expect(page.locator("#live")).to_have_text("Live")


def test_update_that_began_before_a_pause_does_not_make_the_page_live(scans: Nodes, page: Page) -> None:
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.reload()
    held: list[Route] = []
    page.route(page.url, lambda route: held.append(route))
    for _ in range(4):  # the first resume starts an update, which is still on its way at the second
        page.locator("#live").click()
    with page.expect_request(page.url):
        held[0].continue_()
    assert page.locator("#live").text_content() == "Updating"


def test_two_operators_who_change_different_limits_keep_both(scans: Nodes, page: Page) -> None:
    other = page.context.new_page()
    other.goto(page.url)
    for each in (page, other):
        each.get_by_role("button", name="Limits").click()
    for each, label, value in ((other, "For each key", "1"), (page, "In the whole cluster", "7")):
        each.get_by_label(label).fill(value)
        each.get_by_role("button", name="Save").click()
        expect(each.get_by_role("status")).to_contain_text(f"now has the limit {value} {label.lower()}.")
    queue = scans.portal.call(scans.client.queues.info, "scans")
    assert (queue.limit, queue.limit_per_key) == (7, 1)


def test_page_of_a_frozen_node_is_offline_after_five_seconds(node: Nodes, page: Page) -> None:
    page.clock.install()
    page.goto(node.urls["n1"])
    node.processes["n1"].send_signal(signal.SIGSTOP)
    page.clock.run_for(5100)
    assert page.locator("#live").inner_text() == "Offline"
    node.processes["n1"].send_signal(signal.SIGCONT)
    expect(page.locator("#live")).to_have_text("Live")


def test_outage_of_postgres_is_a_problem_and_refuses_an_action_until_it_ends(tmp_path: Path, page: Page) -> None:
    with (
        postgres_server(fsync=False) as server,
        running_nodes(tmp_path, 1, "tests.monitoring.workflows.jobs:serve_all", server.get_uri()) as node,
    ):
        log_in(page, node)
        page.goto(node.urls["n1"])
        queues = page.context.new_page()
        queues.goto(f"{node.urls['n1']}queues")
        queues.get_by_role("button", name="Pause", exact=True).click()

        crash(server)
        expect(page.locator("h1")).to_contain_text("attention")
        expect(page.get_by_role("region", name="Health")).to_contain_text(re.compile(r"Stalled\s+(PostgresStore|The store)"))
        queues.get_by_role("dialog").get_by_role("button", name="Pause").click()
        expect(queues.locator("main")).to_contain_text("has not started the action")

        server.start()
        expect(page.locator("h1")).to_contain_text("running normally")
        assert not node.portal.call(node.client.queues.info, "scans").is_paused


def test_login_action_and_wrong_address_stay_under_the_prefix_of_a_proxy(tmp_path: Path, page: Page) -> None:
    with running_nodes(tmp_path, 1, "tests.monitoring.workflows.jobs:serve_all") as node, proxy_to(node.urls["n1"]) as url:
        findings = watch(page, url)
        page.goto(url)
        page.get_by_label("Admin token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        expect(page.get_by_role("region", name="Health")).to_be_visible()
        page.goto(f"{url}no/such/page")
        page.get_by_role("link", name="Queues").click()
        page.get_by_role("button", name="Pause", exact=True).click()
        page.get_by_role("dialog").get_by_role("button", name="Pause").click()
        expect(page.get_by_role("status")).to_contain_text("The queue scans is paused")
        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_label("Admin token")).to_be_visible()
        assert [each for each in findings if not re.search("status of 40[14]", each)] == []
