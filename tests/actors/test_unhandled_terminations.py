"""The warning of a stop counts the `Terminated` signals that a busy watcher loses."""

import anyio
import pytest

from casty_trio import Actor, ActorSystem, Terminated

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Holder(Actor):
    pass


class Keeper(Actor):
    async def reserve(self, holder: Holder) -> None:
        self.ctx.watch(holder)

    async def on_terminated(self, signal: Terminated) -> None:
        await anyio.sleep(2)


async def start_keeper(system: ActorSystem, holders: int) -> tuple[Keeper, list[Holder]]:
    keeper = await system.start(Keeper, name="keeper")
    watched = [await system.start(Holder) for _ in range(holders)]
    for holder in watched:
        await keeper.reserve(holder)
    return keeper, watched


@pytest.mark.parametrize(("end", "lost"), [("block", 7), ("stop", 9)])
async def test_signals_behind_a_running_handler_are_counted(end: str, lost: int, caplog: pytest.LogCaptureFixture) -> None:
    """L22."""
    async with ActorSystem() as system:
        keeper, holders = await start_keeper(system, 10)
        for holder in holders:
            await system.stop(holder)
        if end == "stop":
            await system.stop(keeper)

    [warning] = [message for message in caplog.messages if "unhandled messages" in message]
    assert "/keeper" in warning
    assert f"Terminated signals: {lost}" in warning


async def test_watcher_that_stops_together_with_its_actors_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """L22."""
    async with ActorSystem() as system:
        await start_keeper(system, 10)
    assert caplog.messages == []
