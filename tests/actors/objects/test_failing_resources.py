"""L24: no call starts on resources that a failure has closed."""

from collections.abc import AsyncIterator

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import Actor, ActorSystem, OneForOneStrategy, reentrant, resource
from casty_trio.errors import ActorStoppedError

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Device(Actor):
    def __init__(self, closing_time: float) -> None:
        self._closing_time = closing_time
        self._is_cut = anyio.Event()

    async def _read(self) -> None:
        await self._is_cut.wait()
        raise ConnectionResetError

    @resource
    async def _connection(self) -> AsyncIterator[None]:
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._read)
                yield
                tasks.cancel_scope.cancel()
        finally:
            if self._closing_time:
                with anyio.CancelScope(shield=True):
                    await anyio.sleep(self._closing_time)

    @resource
    async def _session(self) -> AsyncIterator[str]:
        yield "open"

    async def cut(self) -> None:
        self._is_cut.set()

    async def use(self) -> str:
        return self._session

    @reentrant
    async def share(self) -> str:
        return self._session


@pytest.mark.parametrize("method", ["use", "share"])
async def test_call_waits_for_the_restart_while_the_resources_close(method):
    """L24: the later resource is closed before the failure of the first is known."""
    async with ActorSystem() as system:
        device = await system.start(Device, 1, strategy=OneForOneStrategy(max_restarts=1))
        await device.cut()
        await anyio.sleep(0.5)
        assert await getattr(device, method)() == "open"


async def test_waiting_call_fails_if_the_failure_stops_the_actor():
    async with ActorSystem() as system:
        device = await system.start(Device, 1)
        await device.cut()
        await anyio.sleep(0.5)
        with pytest.raises(ActorStoppedError, match="ConnectionResetError"):
            await device.use()


@pytest.mark.parametrize("method", ["use", "share"])
async def test_call_at_any_moment_of_the_failure_finds_the_resources_open(method):
    async with ActorSystem() as system:
        for rounds in [*range(8)] * 5:  # Trio orders the tasks of a round randomly
            device = await system.start(Device, 0, strategy=OneForOneStrategy())
            system.tell(device.cut)
            for _ in range(rounds):
                await checkpoint()
            assert await getattr(device, method)() == "open"


async def test_actor_can_be_stopped_while_its_resources_close():
    async with ActorSystem() as system:
        device = await system.start(Device, 30)
        await device.cut()
        await anyio.sleep(0.5)
        await system.stop(device)
        with pytest.raises(ActorStoppedError):
            await device.use()
