"""Libraries can use the proxy of an `Actor` or of an entity like an ordinary object."""

import copy
import gc
import inspect
from typing import Any

import pytest
from django.dispatch import Signal

from casty_trio import Actor, Entity
from casty_trio.testing import TestSystem
from tests.actors.objects.classes import Counter
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class StoredCounter(Entity[int], num_shards=1):
    async def add(self, amount: int) -> int:
        self.state += amount
        return self.state


@pytest.fixture(params=["actor", "entity"])
async def proxy(request: pytest.FixtureRequest, entity_system: TestSystem) -> object:
    if request.param == "actor":
        return await entity_system.start(Counter)
    entity_system.serve(StoredCounter)
    return entity_system.entity(StoredCounter, "a")


async def test_method_is_a_coroutine_function(proxy: Any) -> None:
    """Schedulers do not await the result of any other function."""
    assert inspect.iscoroutinefunction(proxy.add)


async def test_copy_is_the_proxy_itself(proxy: Any) -> None:
    assert copy.copy(proxy) is copy.deepcopy(proxy) is proxy


async def test_copy_of_a_method_calls_the_same_actor(proxy: Any) -> None:
    await copy.deepcopy(proxy.add)(1)
    assert await proxy.add(1) == 2


async def test_signal_of_django_keeps_a_weak_method_as_an_async_receiver(proxy: Any) -> None:
    signal: Any = Signal()
    signal.connect(proxy.add)
    gc.collect(0)
    assert signal._live_receivers(None) == ([], [proxy.add])
    assert signal.disconnect(proxy.add)


@only_on_asyncio
async def test_signal_of_django_calls_an_actor(entity_system: TestSystem) -> None:
    class Mailer(Actor):
        async def on_order(self, signal: Signal, sender: str) -> str:
            return f"mailed {sender}"

    mailer = await entity_system.start(Mailer)
    signal = Signal()
    signal.connect(mailer.on_order)
    assert await signal.asend("ann") == [(mailer.on_order, "mailed ann")]
