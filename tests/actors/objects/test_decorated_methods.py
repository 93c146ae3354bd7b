"""A method without an ``await`` takes a faster path. That path must not miss an ``await`` that a decorator hides."""

from types import MethodType
from typing import Any

import anyio
import pytest
import wrapt

from casty_trio import Actor, ActorSystem, step

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


# The run with the lowest dependencies has wrapt 1, because its old OpenTelemetry requires that.
class Delayed(wrapt.ObjectProxy):  # type: ignore[type-arg]  # the class is not generic in wrapt 1
    """A decorator that passes for its function, and that is bound like a function."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)

    async def __call__(self, *args: object, **kwargs: object) -> object:
        await anyio.sleep(1)
        return await self.__wrapped__(*args, **kwargs)


class Fetcher(Actor):
    def __init__(self) -> None:
        self.pages: list[int] = []

    @step
    async def fetch(self, page: int) -> list[int]:
        await anyio.sleep(1)
        self.pages.append(page)
        return self.pages

    @Delayed
    async def note(self, page: int) -> list[int]:
        self.pages.append(page)
        return self.pages


@pytest.mark.parametrize("name", ["fetch", "note"], ids=["step", "proxy"])
async def test_told_and_awaited_calls_of_a_decorated_method_may_wait(name: str) -> None:
    async with ActorSystem() as system:
        method = getattr(await system.start(Fetcher), name)
        system.tell(method, 1)
        assert await method(2) == [1, 2]
