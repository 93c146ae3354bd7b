"""Ctrl-C may interrupt any instruction. The program always ends with a `KeyboardInterrupt`, and never hangs."""

import inspect
import signal
import sys
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from casty_trio import ActorRef, ActorSystem, Behaviors, Mailbox
from tests.actors.helpers import Ctx, silent

pytestmark = pytest.mark.anyio

if TYPE_CHECKING:
    from types import FrameType


def square(ctx: Ctx, message: tuple[int, ActorRef[int]]) -> None:
    message[1].tell(message[0] ** 2)


def team(ctx: Ctx) -> Any:
    worker = ctx.spawn(Behaviors.receive(square))
    return Behaviors.receive(lambda ctx, message: worker.tell(message))


async def work() -> None:
    async with ActorSystem() as system:
        for actor in (Behaviors.receive(square), Behaviors.setup(team)):
            assert await system.ask(system.spawn(actor), lambda reply_to: (3, reply_to)) == 9
        bounded = system.spawn(silent(), mailbox=Mailbox(1))
        bounded.tell("fills the mailbox")
        await bounded.send("waits for room")


def interrupt(at: int, loop_name: str) -> bool:
    """Run `work`, and send SIGINT at the call number ``at`` of a plain function of the package. False if there are fewer."""
    calls = 0

    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal calls
        is_ours = event == "call" and frame.f_globals.get("__name__", "").startswith("casty_trio.")
        if is_ours and not frame.f_code.co_flags & inspect.CO_COROUTINE:
            calls += 1
            if calls == at:
                signal.raise_signal(signal.SIGINT)

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        anyio.run(work, backend=loop_name)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(before)
    return calls >= at


def test_ctrl_c_at_any_moment_ends_the_program(loop_name: str) -> None:
    """L3: also while a system starts, an actor is spawned, or a handler runs."""
    at = 1
    while interrupt(at, loop_name):
        at += 1 if loop_name == "trio" else 7  # asyncio reacts only at the next `await`
    assert at > 200


async def test_system_ends_although_its_block_spawns_all_the_time() -> None:
    """L3: `SystemExit` or Ctrl-C in an actor cancels the block immediately, and does not wait until no child is left."""
    spawned = 0

    def leave(ctx: Ctx, message: str) -> None:
        raise SystemExit

    with pytest.raises(SystemExit):  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            system.spawn(Behaviors.receive(leave)).tell("go")
            while spawned < 100:
                system.spawn(Behaviors.receive(leave))
                spawned += 1
                await anyio.lowlevel.checkpoint()
    assert spawned < 20
