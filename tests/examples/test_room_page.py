"""The page of the room example in Chromium."""

import signal
from uuid import uuid4

import pytest
from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from tests.examples.room_servers import Servers
from tests.helpers.browser import page as page
from tests.helpers.fault_proxy import fault_proxy
from tests.stores.postgres import new_database

pytestmark = [pytest.mark.servers, pytest.mark.timeout(300)]

HTML = "<img src=x onerror=alert(1)><b>hi</b>"
ARABIC = "مرحبا"
PHONE = {"width": 390, "height": 720}
BLOCK_STORAGE = "Object.defineProperty(window, 'localStorage', { get() { throw new DOMException('', 'SecurityError') } })"
FILL_STORAGE = "for (let n = 2 ** 22; n; n >>= 1) try { localStorage.setItem(n, 'x'.repeat(n)) } catch {}"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """A node and a gateway, for the tests that do not end them."""
    folder = tmp_path_factory.mktemp("room")
    with Servers(folder, str(folder / "rooms.db")) as servers:
        servers.node()
        servers.gateway()
        yield servers
        assert not any("Traceback" in server.log for server in servers.all)


@pytest.fixture
def gateway(servers):
    return servers.all[1]


def meet(ann, ann_port, bob_port):
    """Open a new room for Ann, and for Bob on a phone. Returns his page."""
    room, bob = f"acme/{uuid4()}", ann.context.new_page()
    bob.set_viewport_size(PHONE)
    bob.goto(f"http://127.0.0.1:{bob_port}/?user=bob&room={room}")
    ann.goto(f"http://127.0.0.1:{ann_port}/?user=ann&room={room}")
    expect_status("online: ann, bob", ann, bob)
    return bob


def say(page, *texts):
    for text in texts:
        page.get_by_label("Message").fill(text)
        page.get_by_label("Message").press("Enter")


def posts(page):
    return page.get_by_role("log").get_by_role("paragraph")


def waiting(page):
    return page.get_by_role("listitem").filter(has_text="not sent yet").get_by_role("paragraph")


def counted(last):
    return " ".join(str(number + 1) for number in range(last))


def expect_status(text, *pages):
    for each in pages:
        expect(each.get_by_role("status")).to_have_text(text)


def expect_posts(texts, *pages):
    for each in pages:
        expect(posts(each)).to_have_text(texts)
        expect(waiting(each)).to_have_count(0)


def test_page_shows_the_loss_of_its_node_and_continues_on_the_next_one_with_postgresql(page, tmp_path):
    with Servers(tmp_path, new_database()) as servers:
        node, gateway = servers.node(), servers.gateway()
        bob = meet(page, gateway.port, gateway.port)
        say(page, "Can you count to 40?")
        expect(posts(bob).last).to_contain_text("1 2 3")

        node.process.kill()
        say(page, "Anybody there")
        expect_status("reconnecting", page, bob)
        expect(waiting(page)).to_have_text(["Anybody there"])

        servers.node()
        expect(posts(bob).last).to_have_text("Anybody there", timeout=90_000)
        expect_posts(["Can you count to 40?", counted(40), "Anybody there"], page, bob)
        expect_status("online: ann, bob", page, bob)
        assert not any("Traceback" in server.log for server in servers.all)


def test_page_shows_a_silent_cut_and_replaces_its_dead_connection(page, gateway):
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(fault_proxy("127.0.0.1", gateway.port)) as proxy,
    ):
        bob = meet(page, proxy.port, gateway.port)

        portal.call(proxy.leave_unread)
        portal.call(proxy.hold)
        say(page, "from ann")
        expect(waiting(page)).to_have_text(["from ann"])
        say(bob, "from bob")
        expect_status("reconnecting", page)
        expect_status("online: ann, bob", bob)

        portal.call(proxy.heal)  # only for new connections
        expect_posts(["from bob", "from ann"], page, bob)
        expect_status("online: ann, bob", page)


def test_posts_that_wait_outlast_a_reload_and_appear_once(page, servers, gateway):
    bob, texts, dialogs = meet(page, gateway.port, gateway.port), ["one", "two", "three"], []
    page.on("dialog", lambda dialog: (dialogs.append(dialog.type), dialog.accept()))

    node = servers.all[0].process
    node.send_signal(signal.SIGSTOP)  # it later gets the first post from both the old page and the new one
    try:
        say(page, *texts)
        page.reload()
        expect(waiting(page)).to_have_text(texts)
    finally:
        node.send_signal(signal.SIGCONT)

    say(page, "four")
    expect_posts([*texts, "four"], page, bob)
    page.reload()
    expect_posts([*texts, "four"], page)
    assert dialogs == ["beforeunload"]


@pytest.mark.parametrize("script", [BLOCK_STORAGE, FILL_STORAGE], ids=["blocked", "full"])
def test_page_works_without_storage(page, gateway, script):
    page.add_init_script(script)
    bob = meet(page, gateway.port, gateway.port)
    say(page, "hi")
    expect_posts(["hi"], page, bob)


def test_answer_continues_through_a_restart_of_the_gateway(page, servers):
    gateway = servers.gateway()
    bob = meet(page, gateway.port, gateway.port)
    say(page, "Can you count to 30?")
    expect(posts(bob).last).to_contain_text("1 2 3")

    gateway.stop()
    expect_status("reconnecting", page)
    say(page, "Still here")
    servers.gateway(gateway.port)
    expect_posts(["Can you count to 30?", counted(30), "Still here"], page, bob)
    expect(bob.locator("[aria-busy=true]")).to_have_count(0)

    bob.close()
    expect_status("online: ann", page)


def test_posts_are_trimmed_text_with_their_author_and_direction_and_a_bad_one_is_explained(page, gateway):
    bob = meet(page, gateway.port, gateway.port)
    say(page, "     ", "w" * 501)
    expect(page.get_by_role("alert")).to_have_text("Too long: 501 of 500 characters.")
    expect(page.get_by_label("Message")).to_have_value("w" * 501)
    say(page, "\N{NEXT LINE}")  # a space only for the gateway
    expect(page.get_by_role("alert")).to_contain_text("Not sent")

    say(page, ARABIC, HTML, "w" * 500, "Can you count to 2? ")
    expect_posts([ARABIC, HTML, "w" * 500, "Can you count to 2?", "1 2"], page, bob)
    expect(posts(bob).first).to_have_css("direction", "rtl")
    expect(bob.get_by_role("log").get_by_role("listitem").first).to_have_text(f"ann{ARABIC}")
    assert bob.get_by_role("main").evaluate("list => list.scrollWidth") <= PHONE["width"]


def test_list_follows_in_a_turned_phone_and_leaves_a_reader_of_older_posts_alone(page, gateway):
    bob = meet(page, gateway.port, gateway.port)
    say(page, *map(str, range(10)))
    expect(posts(bob)).to_have_count(10)
    bob.set_viewport_size({"width": 720, "height": 390})
    say(page, "Can you count to 2?")
    expect(posts(bob).last).to_have_text("1 2")
    expect(posts(bob).last).to_be_in_viewport()

    older = posts(bob).nth(3)
    older.scroll_into_view_if_needed()
    older.select_text()
    place = older.bounding_box()
    say(page, "Can you count to 3?")
    expect(posts(bob).last).to_have_text("1 2 3")
    assert older.bounding_box() == pytest.approx(place, abs=1)
    assert bob.evaluate("getSelection().toString()") == "3"

    bob.get_by_role("main").press("End")
    assert bob.get_by_role("main").evaluate("list => list.scrollTop") == 0
    bob.get_by_role("main").evaluate("list => list.scrollTo(0, -20)")  # almost the end
    bob.wait_for_function("document.querySelector('main').scrollTop === 0")


def test_stranger_and_bad_name_of_a_room_are_refused_with_the_reason(page, gateway):
    for query, reason in [
        ("user=eve", "This room belongs to another tenant."),
        ("room=../x", "A room is called TENANT/NAME"),
    ]:
        page.goto(f"{gateway.url}/?{query}")
        expect(page.get_by_role("alert")).to_contain_text(reason)
        expect(page.get_by_label("Message")).to_be_disabled()
