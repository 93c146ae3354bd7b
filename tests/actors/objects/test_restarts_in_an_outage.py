"""L24: without ``max_restarts``, a restart whose start fails is repeated for a minute."""

from contextlib import suppress

import anyio
import pytest

from casty_trio import Actor, ActorSystem, AllForOneStrategy, Backoff, OneForOneStrategy
from casty_trio.errors import ActorFailedError, AskError

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Server:
    back_at = -1.0
    connect_time = 0.0


class Cache(Actor):
    def __init__(self, server: Server) -> None:
        self._server = server

    async def on_start(self) -> None:
        if anyio.current_time() < self._server.back_at:
            await anyio.sleep(self._server.connect_time)
            raise ConnectionRefusedError

    async def lose_server(self, seconds: float) -> None:
        self._server.back_at = anyio.current_time() + seconds
        raise ConnectionResetError

    async def ping(self) -> None:
        pass


async def survives(strategy, *outages, connect_time=0.0):
    server = Server()
    server.connect_time = connect_time
    async with ActorSystem() as system:
        cache = await system.start(Cache, server, strategy=strategy)
        with suppress(AskError):
            for seconds in outages:
                with suppress(ActorFailedError):
                    await cache.lose_server(seconds)
                await system.proxy(Cache, cache.ref, call_timeout=1000).ping()
            return True
        return False


@pytest.mark.parametrize("strategy", [OneForOneStrategy, AllForOneStrategy])
async def test_actor_survives_an_outage_of_less_than_a_minute(strategy):
    """L24: the failed starts use up no restarts."""
    assert await survives(strategy(), 55)


async def test_each_outage_counts_as_one_restart_and_has_its_own_minute():
    assert await survives(OneForOneStrategy(), 1, 1, 55)
    assert await survives(OneForOneStrategy(), 50, 50, 50, 50)
    assert not await survives(OneForOneStrategy(), 1, 1, 1, 1)


@pytest.mark.parametrize("backoff", [None, Backoff(1, 30)])
async def test_actor_stops_in_a_longer_outage(backoff):
    assert not await survives(OneForOneStrategy(backoff=backoff), 200)


async def test_chosen_limit_counts_each_failed_start():
    assert not await survives(OneForOneStrategy(max_restarts=3), 1)


async def test_failed_starts_that_stay_within_the_limit_continue_after_the_minute():
    assert await survives(OneForOneStrategy(), 500, connect_time=30)
    assert await survives(OneForOneStrategy(backoff=Backoff(30, 60)), 500)
