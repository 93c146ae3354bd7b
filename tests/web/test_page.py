"""The page of the example shop in Chromium."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.helpers.browser import page as page
from tests.web.server import Server, uvicorn

pytestmark = pytest.mark.servers


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with uvicorn("examples.web_api.app:app", tmp_path, workers=2) as running:
        yield running


def add(page: Page, product: str) -> None:
    page.locator("#products li", has_text=product).get_by_role("button").click()


def test_second_window_shows_the_cart_and_the_orders_live(server: Server, page: Page, tmp_path: Path) -> None:
    other = page.context.new_page()
    other.goto(server.url)
    page.goto(server.url)
    for product, total in (("tea", "€4.50"), ("tea", "€9.00"), ("honey", "€15.20")):
        add(page, product)
        expect(other.locator("#total")).to_have_text(total)
    page.get_by_role("button", name="Check out").click()
    expect(other.locator("#orders li")).to_have_text(["ann/1Cancel€15.20open"])
    other.get_by_role("button", name="Cancel").click()
    expect(page.locator("#orders .badge")).to_have_text(["cancelled"])
    add(page, "coffee")
    expect(page.locator("#total")).to_have_text("€7.90")
    page.get_by_role("button", name="Check out").click()
    expect(other.locator("#orders .badge")).to_have_text(["shipped", "cancelled"])  # by its timer
    page.get_by_role("button", name="Check out").click()
    expect(page.get_by_role("alert")).to_have_text("Your cart is empty.")
    add(page, "biscuits")
    expect(other.locator("#cart li")).to_have_count(1)
    other.screenshot(path=tmp_path / "shop.png")


def test_page_continues_after_all_workers_were_killed(server: Server, page: Page) -> None:
    page.goto(server.url)
    add(page, "tea")
    expect(page.locator("#events li")).to_have_count(1)
    for pid in server.workers:
        os.kill(pid, signal.SIGKILL)
    expect(page.locator("#connection")).to_have_text("connecting")
    add(page, "tea")
    expect(page.locator("#total")).to_have_text("€9.00")
    expect(page.locator("#events li")).to_have_count(2)
