"""The pytest plugin: fixtures that let a test fail when an actor fails. pytest loads it by itself.

The check runs at the end of the test's call, so that the test itself is reported as failed, and not its teardown.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextvars import copy_context
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from inspect import iscoroutinefunction
from os import PathLike
from typing import Any

import anyio
import anyio.lowlevel
import pytest
import trio

from casty_trio.errors import UsageError
from casty_trio.model.failures import ENDING
from casty_trio.persistence.store import StateStore
from casty_trio.system import ActorSystem
from casty_trio.testing.failures import ActorFailures

asyncio_fixture: Callable[[Callable[..., Any]], Any] = pytest.fixture
if find_spec("pytest_asyncio") is not None:
    asyncio_fixture = import_module("pytest_asyncio").fixture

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


@pytest.fixture
def actor_system(request: pytest.FixtureRequest, _system_holder: SystemHolder) -> Any:
    """An `ActorSystem` for one async test of pytest-trio, anyio or pytest-asyncio. The test fails if any actor fails.

    After the test, actors handle the messages that are still queued, and those that follow from them, so that a failure on
    the last one is noticed. If the system ends by itself, the test is cancelled and fails with the error of the system.
    """
    is_of_pytest_asyncio = request.node.get_closest_marker("asyncio") is not None
    return request.getfixturevalue("_system_for_pytest_asyncio" if is_of_pytest_asyncio else "_system")


@pytest.fixture
def _system_holder(
    request: pytest.FixtureRequest, actor_failures: ActorFailures, actor_store: StateStore | str | PathLike[str] | None
) -> Generator[SystemHolder, None, None]:
    holder, item = SystemHolder(ActorSystem("test", store=actor_store)), request.node
    test = item.obj
    if iscoroutinefunction(test):
        item.obj = holder.guard(test)
    yield holder
    item.obj = test


@pytest.fixture
async def _system(_system_holder: SystemHolder) -> AsyncGenerator[ActorSystem, None]:
    yield await _system_holder.open()
    await _system_holder.close()


@asyncio_fixture
async def _system_for_pytest_asyncio(_system_holder: SystemHolder) -> AsyncGenerator[ActorSystem, None]:
    yield await _system_holder.open()
    await _system_holder.close()


class SystemHolder:
    """Keeps the block of a system open in a task of its own.

    The task of a fixture cannot do this. In the plugin of anyio, a system that ends by itself would cancel the task that
    runs all tests. In pytest-asyncio, it would not cancel the test.
    """

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._entered, self._may_leave, self._left = anyio.Event(), anyio.Event(), anyio.Event()
        self._test_scope: anyio.CancelScope | None = None
        self._error: BaseException | None = None
        self._loop: object = None
        self._task: object = None  # asyncio keeps only a weak reference

    async def open(self) -> ActorSystem:
        self._loop = anyio.lowlevel.current_token()
        if trio.lowlevel.in_trio_task():
            self._task = trio.lowlevel.spawn_system_task(self._hold, context=copy_context())
        else:
            self._task = asyncio.create_task(self._hold())
        await self._entered.wait()
        self._raise_error()
        return self._system

    async def close(self) -> None:
        self._may_leave.set()
        await self._left.wait()
        self._raise_error()

    def guard(self, test: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[None]]:
        """Wrap a test, so that it ends when the system does, and lets the actors finish otherwise."""

        @wraps(test)
        async def guarded(*args: Any, **kwargs: Any) -> None:
            __tracebackhide__ = True
            if anyio.lowlevel.current_token() != self._loop:
                raise UsageError(
                    "actor_system runs on another event loop than the test: give asyncio_default_fixture_loop_scope and "
                    "the loop scope of the test the same value"
                )
            self._raise_error()
            with anyio.CancelScope() as self._test_scope:
                await test(*args, **kwargs)
                for _ in range(ROUNDS):  # bounded, because actors may send messages to each other without end
                    await anyio.lowlevel.checkpoint()
            self._raise_error()

        return guarded

    async def _hold(self) -> None:
        try:
            async with self._system:
                self._entered.set()
                await self._may_leave.wait()
        except BaseException as error:  # noqa: BLE001 - the test or the fixture raises it
            self._error = error
            if self._test_scope is not None:
                self._test_scope.cancel()
        self._entered.set()
        self._left.set()

    def _raise_error(self) -> None:
        __tracebackhide__ = True
        error, self._error = self._error, None
        if error is not None:
            raise error
