"""A timer that the ``finally`` of a cancelled call sets ends with its object."""

from collections.abc import AsyncIterator

import anyio
import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, Call, reentrant, resource
from casty_trio.testing import TestSystem
from tests.actors.objects.desks import LOG, RESTART, Desk, logged, outcomes

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Room(Desk):
    """Sets a timer when a visit ends, and another one when its resource closes. The closing takes a second."""

    def __init__(self, delay: float) -> None:
        super().__init__()
        self.delay = delay

    @resource
    async def door(self) -> AsyncIterator[None]:
        yield
        self.ctx.schedule("door", self.delay, self._fire)
        await anyio.sleep(1)

    @reentrant
    async def visit(self) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            self.ctx.schedule("visit", self.delay, self._fire)

    async def _fire(self) -> None:
        LOG.append(("fired", 0))


@pytest.fixture(autouse=True)
def empty_log() -> None:
    LOG.clear()


@pytest.mark.parametrize("delay", [0, 5])
async def test_timer_of_a_clean_up_does_not_fire_after_a_restart(delay: float) -> None:
    """L13."""
    async with ActorSystem() as system:
        room = await system.start(Room, delay, strategy=RESTART)
        await outcomes(room.visit(), room.ordinary(error="bug"))
        await anyio.sleep(10)
        assert (len(logged("opened")), logged("fired")) == (2, [])


@pytest.mark.parametrize("delay", [0, 5])
async def test_timer_of_a_clean_up_does_not_fire_after_a_stop(delay: float) -> None:
    """The next instance of a sharded actor gets the messages that its predecessor has left."""

    def new_room(entity_id: str) -> Behavior[Call[Room]]:
        return Behaviors.of(Room, delay)

    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(new_room, num_shards=1), "rooms")
        room = system.proxy(Room, system.entity_ref("rooms", "ann"))
        await outcomes(room.visit(), room.quit())
        await room.ordinary()
        await anyio.sleep(10)
        assert (len(logged("opened")), logged("fired")) == (2, [])


async def test_timer_of_a_clean_up_fires_if_only_the_caller_has_left() -> None:
    async with ActorSystem() as system:
        room = await system.start(Room, 5)
        with anyio.move_on_after(1):
            await room.visit()
        await anyio.sleep(10)
        assert logged("fired") == [0]
