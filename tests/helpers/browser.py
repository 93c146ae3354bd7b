"""A page in Chromium, for tests with the mark `servers`. A test module imports the fixture `page`."""

import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect, sync_playwright

PATIENCE = 30_000  # milliseconds for each step; only a failing test waits so long


@pytest.fixture
def page() -> Iterator[Page]:
    """A new page in a new browser. An uncaught exception of a script fails the test.

    Playwright runs an event loop in this thread until the fixture ends, so the test has to be synchronous.
    """
    program = shutil.which("chromium")
    assert program is not None, "Chromium is missing: apt-get install chromium"
    expect.set_options(timeout=PATIENCE)
    errors: list[str] = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=program) as browser:
        context = browser.new_context(viewport={"width": 1100, "height": 720})
        context.set_default_timeout(PATIENCE)
        context.on("weberror", lambda failure: errors.append(str(failure.error)))
        yield context.new_page()
    assert errors == []
