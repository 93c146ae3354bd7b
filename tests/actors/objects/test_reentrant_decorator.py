"""The functions and classes that `reentrant` accepts, and the errors for the others."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Behaviors, Entity, Workflow, job, reentrant, resource, step
from casty_trio.errors import SettingsError, UsageError
from tests.actors.objects.desks import Desk, about, duration, outcomes

pytestmark = pytest.mark.anyio


async def method(self: object) -> None: ...


async def generator(self: object) -> AsyncIterator[None]:
    yield


def wrapped(function: Callable[..., Any]) -> Any:
    @wraps(function)
    async def wrapper(*args: object) -> object:
        return await function(*args)

    return wrapper


@pytest.mark.parametrize(
    "override", [reentrant(wrapped(Desk.ordinary)), wrapped(reentrant(Desk.ordinary))], ids=["above", "below"]
)
async def test_order_of_decorators_does_not_matter(override: Any, autojump_clock: MockClock) -> None:
    """The class of the actor decides, and not that of the proxy."""

    class Decorated(Desk):
        ordinary = override

    async with ActorSystem() as system:
        desk = system.proxy(Desk, (await system.start(Decorated)).ref)
        assert await duration(outcomes(desk.ordinary(1), desk.ordinary(1))) == about(1)


async def test_original_function_stays_ordinary(autojump_clock: MockClock) -> None:
    reentrant(Desk.ordinary)

    class Unchanged(Desk): ...

    async with ActorSystem() as system:
        desk = await system.start(Unchanged)
        assert await duration(outcomes(desk.ordinary(1), desk.ordinary(1))) == about(2)


async def test_method_works_without_a_system() -> None:
    assert await Desk().limited(0, 7) == 7


@pytest.mark.parametrize(
    ("name", "member", "remedy"),
    [
        ("wait", method, "add @reentrant"),
        ("wait", reentrant(generator), "add one there, too"),
        ("listen", reentrant(method), "needs a 'yield', too"),
        ("on_start", reentrant(method), "is a hook"),
        ("on_terminated", reentrant(method), "is a hook"),
        ("lend", asynccontextmanager(reentrant(generator)), "read it with system.stream"),
        ("lend", reentrant(asynccontextmanager(generator)), "read it with system.stream"),  # type: ignore[type-var]
    ],
)
def test_member_that_would_not_work_is_refused(name: str, member: object, remedy: str) -> None:
    with pytest.raises(UsageError, match=remedy):
        Behaviors.of(type("Wrong", (Desk,), {name: member}))


@pytest.mark.parametrize("base", [Entity[None], Workflow[None, None]], ids=["entity", "workflow"])
def test_method_of_another_kind_of_class_is_refused(base: Any) -> None:
    with pytest.raises(UsageError, match="only for an Actor"):

        class Wrong(base):  # type: ignore[misc]
            pay = reentrant(method)


async def send_mail() -> None: ...


@pytest.mark.parametrize(("decorator", "function"), [(job, send_mail), (step, method), (resource, generator)])
def test_job_step_or_resource_is_refused_in_each_order(decorator: Any, function: Any) -> None:
    with pytest.raises(UsageError, match="only for an Actor"):
        decorator(reentrant(function))
    with pytest.raises(SettingsError, match="an 'async def' of an Actor"):
        reentrant(decorator(function))


@pytest.mark.parametrize("wrong", [lambda self: None, Desk, 8])
def test_anything_but_an_async_function_is_refused(wrong: Any) -> None:
    with pytest.raises(SettingsError, match="an 'async def' of an Actor"):
        reentrant(wrong)


def test_limit_below_one_is_refused() -> None:
    with pytest.raises(SettingsError, match="limit"):
        reentrant(limit=0)
