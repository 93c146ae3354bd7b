"""Ctrl-C can interrupt the stop of an actor at any line."""

from collections.abc import AsyncIterator

import anyio
import pytest

from casty_trio import Actor, ActorSystem, resource
from casty_trio._actors.cell import ActorCell
from tests.helpers.event_loops import run


def test_resources_close_if_ctrl_c_skips_the_steps_of_a_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    closed: list[str] = []

    class Session(Actor):
        @resource
        async def _row(self) -> AsyncIterator[None]:
            yield
            await anyio.sleep(1)
            closed.append("row")

    async def interrupt(cell: object) -> None:
        raise KeyboardInterrupt

    async def program() -> None:
        async with ActorSystem() as system:
            await system.start(Session)

    monkeypatch.setattr(ActorCell, "_close", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(program, "trio")
    assert closed == ["row"]
