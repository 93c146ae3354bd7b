"""The functions and classes that `reentrant` accepts, and the errors for the others."""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import pytest
import wrapt
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, ApplicationError, Behaviors, Entity, Workflow, job, reentrant, resource, step
from casty_trio.errors import SettingsError, UsageError
from tests.actors.objects.desks import Desk, about, duration, outcomes, read

pytestmark = pytest.mark.anyio


async def method(self: object) -> None: ...


async def generator(self: object) -> AsyncIterator[None]:
    yield


def wrapped(function: Callable[..., Any]) -> Any:
    @wraps(function)
    async def wrapper(*args: object) -> object:
        return await function(*args)

    return wrapper


def proxied(function: Callable[..., Any]) -> Any:
    """A decorator of wrapt. Its result is not a function, but passes for the one that it wraps."""

    def call(inner: Callable[..., Any], instance: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return inner(*args, **kwargs)

    return wrapt.FunctionWrapper(function, call)


@pytest.mark.parametrize("decorator", [wrapped, proxied])
@pytest.mark.parametrize("place", ["above", "below"])
async def test_order_of_decorators_does_not_matter(place: str, decorator: Any, autojump_clock: MockClock) -> None:
    """The class of the actor decides, and not that of the proxy."""

    class Decorated(Desk):
        ordinary = reentrant(decorator(Desk.ordinary)) if place == "above" else decorator(reentrant(Desk.ordinary))

    async with ActorSystem() as system:
        desk = system.proxy(Desk, (await system.start(Decorated)).ref)
        assert await duration(outcomes(desk.ordinary(1), desk.ordinary(1))) == about(1)


@pytest.mark.parametrize("original", [Desk.ordinary, proxied(Desk.ordinary)], ids=["function", "wrapt"])
async def test_original_function_stays_ordinary(original: Any, autojump_clock: MockClock) -> None:
    class Base(Desk):
        ordinary = original

    reentrant(Base.ordinary)

    class Unchanged(Base): ...

    async with ActorSystem() as system:
        desk = await system.start(Unchanged)
        assert await duration(outcomes(desk.ordinary(1), desk.ordinary(1))) == about(2)


def only_for_owner(function: Callable[..., Any]) -> Any:
    def check(inner: Callable[..., Any], vault: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if vault.owner not in (*args, *kwargs.values()):
            raise ApplicationError("forbidden")
        return inner(*args, **kwargs)

    return wrapt.FunctionWrapper(function, check)


class Vault(Actor):
    owner = "ann"

    @reentrant
    @only_for_owner
    async def open(self, user: str, item: str = "gold") -> str:
        return item

    @reentrant
    @only_for_owner
    async def browse(self, user: str) -> AsyncIterator[str]:
        yield "gold"


async def test_decorator_of_wrapt_below_it_checks_each_call() -> None:
    async with ActorSystem() as system:
        vault = await system.start(Vault)
        assert await vault.open("ann") == "gold"
        with pytest.raises(ApplicationError, match="forbidden"):
            await vault.open("eve")


async def test_decorator_of_wrapt_below_it_checks_each_stream() -> None:
    async with ActorSystem() as system:
        vault = await system.start(Vault)
        assert await read(system, vault.browse, "ann") == ["gold"]
        with pytest.raises(ApplicationError, match="forbidden"):
            await read(system, vault.browse, "eve")


def test_method_with_a_decorator_of_wrapt_stays_a_coroutine_function() -> None:
    assert inspect.iscoroutinefunction(Vault.open)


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
        ("lend", reentrant(proxied(asynccontextmanager(generator))), "read it with system.stream"),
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
