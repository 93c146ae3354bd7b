"""The pytest plugin: fixtures that let a test fail when an actor fails. pytest loads it by itself.

The check runs at the end of the test's call, so that the test itself is reported as failed, and not its teardown.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator
from importlib import import_module
from importlib.util import find_spec
from os import PathLike
from typing import Any

import pytest
import trio

from casty_trio.model.failures import ENDING
from casty_trio.persistence.store import StateStore
from casty_trio.system import ActorSystem
from casty_trio.testing.failures import ActorFailures

async_fixture: Callable[[Callable[..., Any]], Any] = pytest.fixture
if find_spec("pytest_trio") is not None:
    async_fixture = import_module("pytest_trio").trio_fixture

# These end the test, also if an actor raises them. Otherwise, only the actor would fail.
ENDING.update((pytest.fail.Exception, pytest.skip.Exception))

ROUNDS = 100
"""Number of turns of the event loop after a test, in which actors handle queued messages and their results."""


@pytest.fixture
def actor_failures() -> Generator[ActorFailures, None, None]:
    """Fail the test if any actor fails during it, in any system, simulated node or client of this process."""
    with ActorFailures() as failures:
        yield failures


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Check the failures as part of the test."""
    __tracebackhide__ = True
    failures = getattr(item, "funcargs", {}).get("actor_failures")
    if not isinstance(failures, ActorFailures):
        return (yield)
    try:
        yield
    except BaseException as error:
        failures.add_notes(error)
        raise
    failures.check()
    return None


@pytest.fixture
def actor_store() -> StateStore | str | PathLike[str] | None:
    """The store of `actor_system`; None unless a test module or ``conftest.py`` defines a fixture of this name."""
    return None


@async_fixture
async def actor_system(
    actor_failures: ActorFailures, actor_store: StateStore | str | PathLike[str] | None
) -> AsyncGenerator[ActorSystem, None]:
    """An `ActorSystem` for one test. The test fails if any actor fails. This fixture needs pytest-trio.

    After the test, actors handle the messages that are still queued, and those that follow from them, so that a failure on
    the last one is noticed.
    """
    async with ActorSystem("test", store=actor_store) as system:
        yield system
        for _ in range(ROUNDS):  # bounded, because actors may send messages to each other without end
            await trio.lowlevel.checkpoint()
