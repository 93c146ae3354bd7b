"""The page of the chat example in Chromium."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.examples.chat_servers import chat_server, fake_server
from tests.helpers.browser import page as page

pytestmark = pytest.mark.servers


def say(page: Page, text: str) -> None:
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Send").click()


def test_two_windows_show_tokens_a_tool_call_an_approval_and_the_deletion(page: Page, tmp_path: Path) -> None:
    with fake_server(tmp_path) as fake, chat_server(tmp_path, fake) as server:
        page.goto(server.url)
        say(page, "How is the weather?")
        expect(page.locator("li")).to_have_text(
            ["How is the weather?", "→ weather({})", "← sunny, 21 °C", "The result is: sunny, 21 °C."]
        )
        expect(page.locator("#status")).to_have_text("ready")

        say(page, "Count to 60")
        expect(page.locator("li.draft")).to_contain_text("1 2 3")
        other = page.context.new_page()
        other.goto(page.url)
        expect(other.locator("li.draft")).to_have_text(re.compile("^1 2 3 4"))  # although it has missed the start
        other.screenshot(path=tmp_path / "tokens.png")
        expect(page.locator("li.assistant").last).to_have_text(" ".join(map(str, range(1, 61))))
        expect(page.locator("li.draft")).to_have_count(0)

        say(page, "I want a refund")
        expect(page.locator("#question")).to_contain_text("refund")
        expect(page.locator("#spent")).to_have_text("acme has used 40 tokens")
        page.screenshot(path=tmp_path / "approval.png")
        other.get_by_role("button", name="Approve").click()
        expect(page.locator("li.assistant").last).to_have_text("The result is: refunded €19.90.")
        expect(page.locator("#approval")).to_be_hidden()

        other.get_by_role("button", name="Delete").click()
        expect(page.locator("li")).to_have_count(0)
        expect(page.locator("nav a")).to_have_count(0)
        assert "Traceback" not in server.log
