"""The page of the import example in Chromium."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.helpers.browser import page as page
from tests.web.server import uvicorn

pytestmark = pytest.mark.servers


def start_import(page: Page, tenant: str, count: int, odd: int = 0) -> Locator:
    page.get_by_label("Tenant").select_option(tenant)
    page.get_by_label("Documents").fill(str(count))
    page.get_by_label("In an odd format").fill(str(odd))
    page.get_by_role("button", name="Import").click()
    card = page.locator("li", has_text=tenant)
    expect(card).to_be_visible()
    return card


def test_page_shows_progress_failures_the_quota_a_cancellation_and_a_summary(page: Page, tmp_path: Path) -> None:
    with uvicorn("examples.imports.app:app", tmp_path) as server:
        page.goto(server.url)
        failed = start_import(page, "acme", 8, odd=2)
        expect(failed.locator(".counts")).to_have_text("6 of 8, 2 failed")
        expect(start_import(page, "initech", 6000).locator(".status")).to_have_text("over quota")
        running = start_import(page, "globex", 200)
        expect(running.locator(".counts")).to_have_text(re.compile(r"^[1-9]\d of 200"))
        page.screenshot(path=tmp_path / "imports.png")

        running.get_by_role("button", name="Cancel").click()
        expect(running.locator(".status")).to_have_text("cancelled")
        failed.get_by_role("button", name="Approve").click()
        expect(failed.locator(".summary")).to_have_text("Documents imported: 6. Email to the customer: sent.")
        page.screenshot(path=tmp_path / "summary.png")
        with page.expect_response(re.compile("/retry$")) as retry:
            failed.get_by_role("button", name="Retry the failed").click()
        assert retry.value.ok
        page.reload()
        expect(page.locator(".status")).to_have_text(["cancelled", "over quota", "failed"])
