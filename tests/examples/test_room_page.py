"""The page of the room example in Chromium."""

import pytest
from playwright.sync_api import expect

from tests.examples.room_servers import Servers
from tests.helpers.browser import page as page

pytestmark = pytest.mark.servers

HTML = "<img src=x onerror=alert(1)><b>hi</b>"


def say(page, text):
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Send").click()


def test_two_users_chat_through_a_restart_of_the_gateway_and_a_stranger_is_refused(page, tmp_path):
    ann, bob, eve = page, page.context.new_page(), page.context.new_page()
    bob.set_viewport_size({"width": 390, "height": 720})
    with Servers(tmp_path, str(tmp_path / "rooms.db")) as servers:
        servers.node()
        gateway = servers.gateway()
        ann.goto(gateway.url)
        bob.goto(f"{gateway.url}/?user=bob")
        expect(ann.get_by_role("status")).to_have_text("online: ann, bob")

        texts = [HTML, "w" * 120, "Can you count to 60?"]
        for text in texts:
            say(ann, text)
        expect(bob.locator("li.writing")).to_contain_text("1 2 3")
        bob.screenshot(path=tmp_path / "narrow.png")
        assert bob.locator("ol").evaluate("list => list.scrollWidth") <= 390

        gateway.stop()
        expect(ann.get_by_role("status")).to_have_text("connecting")
        say(ann, "Still here")
        expect(ann.locator("li.unconfirmed")).to_have_text("Still here")
        ann.screenshot(path=tmp_path / "connecting.png")
        servers.gateway(gateway.port)
        for each in (ann, bob):
            expect(each.locator("li")).to_have_text([*texts, " ".join(map(str, range(1, 61))), "Still here"])
            expect(each.locator("li.writing, li.unconfirmed, li *")).to_have_count(0)
        ann.screenshot(path=tmp_path / "connected.png")

        eve.goto(f"{gateway.url}/?user=eve")
        expect(eve.get_by_role("alert")).to_have_text("This room belongs to another tenant.")
        expect(eve.locator("li")).to_have_count(0)
        eve.screenshot(path=tmp_path / "refused.png")

        bob.close()
        expect(ann.get_by_role("status")).to_have_text("online: ann")
        assert not any("Traceback" in server.log for server in servers.all)
