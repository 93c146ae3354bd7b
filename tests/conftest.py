"""Common rules of all tests: the event loop of async tests, the Hypothesis profiles, and no skipped tests."""

import gc
import os
import sys
from collections.abc import Generator
from inspect import iscoroutinefunction
from typing import TypeVar

import pytest
from hypothesis import settings

FIXED = settings(deadline=None, derandomize=True, database=None, print_blob=True)  # the same examples in every run
settings.register_profile("dev", max_examples=20, deadline=None)
settings.register_profile("ci", FIXED, max_examples=20)
settings.register_profile("thorough", FIXED, max_examples=50)
settings.register_profile("deep", max_examples=5_000, deadline=None, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "dev"))

# These tests use the syntax of Python 3.12 or the deferred annotations of 3.14, so an older Python cannot import them.
collect_ignore_glob = [f"**/*_py3{minor}.py" for minor in (12, 14) if sys.version_info < (3, minor)]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run async tests on Trio, unless `@pytest.mark.anyio` requests both libraries."""
    for item in items:
        function = getattr(item, "obj", None)
        function = getattr(getattr(function, "hypothesis", None), "inner_test", function)
        if iscoroutinefunction(function) and item.get_closest_marker("anyio") is None:
            item.add_marker("trio")


def pytest_collection_finish() -> None:
    """Exclude the imported modules and the collected tests from garbage collections, which take half a second with them."""
    gc.freeze()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Let skipped tests fail on Linux, where CI runs, so that no test is left out unnoticed."""
    report = yield
    return fail_if_skipped(report)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let skipped files fail, too."""
    report = yield
    return fail_if_skipped(report)


Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def fail_if_skipped(report: Report) -> Report:
    """Change the report of a skip into a failure. Expected failures are reported as skips, too, and remain."""
    if report.skipped and sys.platform == "linux" and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"skipped, and no test may be on Linux: collect it where it can run. {report.longrepr}"
    return report


@pytest.fixture(scope="module", params=["trio", "asyncio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    """The library for a test that is marked `anyio`. Such a test should assert that it runs on this library."""
    return str(request.param)
