"""The pytest plugin: fixtures that let a test fail when an actor fails. pytest loads it by itself.

The check runs at the end of the test's call, so that the test itself is reported as failed, and not its teardown.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from contextvars import copy_context
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from inspect import iscoroutinefunction
from os import PathLike
from typing import Any

import anyio
import anyio.lowlevel
import pytest
import trio

from casty_trio._base.failures import ENDING
from casty_trio._node.system import ActorSystem
from casty_trio._stores.state_store import StateStore
from casty_trio.errors import CastyError, UsageError
from casty_trio.testing._failures import ActorFailures
from casty_trio.testing._system import TestSystem

asyncio_fixture: Callable[[Callable[..., Any]], Any] = pytest.fixture
if find_spec("pytest_asyncio") is not None:
    asyncio_fixture = import_module("pytest_asyncio").fixture

# These end the test, also if an actor raises them. Otherwise, only the actor would fail.
ENDING.update((pytest.fail.Exception, pytest.skip.Exception))

ROUNDS = 100
"""Number of turns of the event loop after a test, in which actors handle queued messages and their results."""

LAST_TELLS = 5.0
"""Seconds after a test in which entities handle the remaining tells."""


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
    """The store of `actor_system` and `entity_system`; None unless a test module or ``conftest.py`` defines this fixture."""
    return None


@pytest.fixture
def actor_system(request: pytest.FixtureRequest, actor_failures: ActorFailures, actor_store: Any) -> Any:
    """An `ActorSystem` for one async test of pytest-trio, anyio or pytest-asyncio. The test fails if any actor fails.

    After the test, actors handle the messages that are still queued, and those that follow from them, so that a failure on
    the last one is noticed. If the system ends by itself, the test is cancelled and fails with the error of the system.
    """
    return _open(request, "actor_system", ActorSystem("test", store=actor_store))


@pytest.fixture
def entity_system(request: pytest.FixtureRequest, actor_failures: ActorFailures, actor_store: Any) -> Any:
    """A `TestSystem` for one async test: one node with a store in memory and without ports. See `actor_system`.

    The test fails if a method fails, also after a tell or a timer, if a workflow pauses, or if a job fails unnoticed.
    After the test, entities handle the remaining tells.
    """
    return _open(request, "entity_system", TestSystem(store=actor_store))


def _open(request: pytest.FixtureRequest, name: str, system: ActorSystem) -> Any:
    """Return a running system for a fixture. The test's async plugin starts it, and stops it after the test."""
    item = request.node
    holder = SystemHolder(name, system)
    test = item.obj
    if iscoroutinefunction(test):
        item.obj = holder.guard(test)
        request.addfinalizer(partial(setattr, item, "obj", test))
    request.getfixturevalue("_holders")[name] = holder
    is_of_pytest_asyncio = item.get_closest_marker("asyncio") is not None
    return request.getfixturevalue(f"_{name}_for_pytest_asyncio" if is_of_pytest_asyncio else f"_{name}")


@pytest.fixture
def _holders() -> dict[str, SystemHolder]:
    return {}


def _async_fixture(name: str) -> Callable[..., AsyncGenerator[ActorSystem, None]]:
    async def hold(_holders: dict[str, SystemHolder]) -> AsyncGenerator[ActorSystem, None]:
        yield await _holders[name].open()
        await _holders[name].close()

    return hold


_actor_system = pytest.fixture(_async_fixture("actor_system"))
_actor_system_for_pytest_asyncio = asyncio_fixture(_async_fixture("actor_system"))
_entity_system = pytest.fixture(_async_fixture("entity_system"))
_entity_system_for_pytest_asyncio = asyncio_fixture(_async_fixture("entity_system"))


class SystemHolder:
    """Keeps the block of a system open in a task of its own.

    The task of a fixture cannot do this. In the plugin of anyio, a system that ends by itself would cancel the task that
    runs all tests. In pytest-asyncio, it would not cancel the test.
    """

    def __init__(self, name: str, system: ActorSystem) -> None:
        self._name = name
        self._system = system
        self._entered = anyio.Event()
        self._may_leave = anyio.Event()
        self._left = anyio.Event()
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
        """Wrap a test, so that it is cancelled and fails if the actor system ends early.

        After a successful test, the wrapper lets the actors handle their remaining messages.
        """

        @wraps(test)
        async def guarded(*args: Any, **kwargs: Any) -> None:
            __tracebackhide__ = True
            if anyio.lowlevel.current_token() != self._loop:
                raise UsageError(
                    f"{self._name} runs on another event loop than the test: give asyncio_default_fixture_loop_scope and "
                    "the loop scope of the test the same value"
                )
            self._raise_error()
            with anyio.CancelScope() as self._test_scope:
                await test(*args, **kwargs)
                await self._finish_messages()
            self._raise_error()

        return guarded

    async def _finish_messages(self) -> None:
        """Let actors handle their remaining messages after a test, and run the functions of ``check_at_end``.

        The wait is bounded, because actors may send messages to each other without end.
        """
        for _ in range(ROUNDS):
            await anyio.lowlevel.checkpoint()
        if isinstance(self._system, TestSystem):
            with anyio.move_on_after(LAST_TELLS), suppress(CastyError):  # a test need not serve all recipients
                await self._system.settle()
            await self._system._run_checks()  # pyright: ignore[reportPrivateUsage] # fails the test, not its teardown

    async def _hold(self) -> None:
        try:
            async with self._system:
                self._entered.set()
                await self._may_leave.wait()
                self._system._runtime.drain.disable()  # pyright: ignore[reportPrivateUsage] # `_finish_messages` replaces it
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
