"""A PONG confirms only handled messages, and a link keeps the others, up to a limit (L4, W2)."""

import anyio
import pytest

from casty_trio._base.errors import ProtocolError
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.write_queue import MAX_UNCONFIRMED, SLICE
from tests.wire.transport.sessions import frame
from tests.wire.transport.streams import open_links, running_links

pytestmark = pytest.mark.anyio

MEGABYTE = bytes(1024 * 1024)


@pytest.mark.parametrize("end", ["abandon", "protocol error"])
@pytest.mark.parametrize("last", [1, 900])
async def test_no_pong_confirms_messages_that_the_receiver_has_given_up(end: str, last: int) -> None:
    """W5: the messages of one read are handled in parts, and the writer runs between them."""
    async with running_links() as (one, other):

        def give_up() -> None:
            if len(other.frames) == last and end == "abandon":
                other.link.abandon("for a test")
            elif len(other.frames) == last:
                raise ProtocolError("for a test")

        other.on_frame = give_up
        await one.pipe.send(frame(FrameKind.ACTOR, b"a tell") * 1000 + frame(FrameKind.PING, b"12345678"))
        await one.done.wait()
    assert frame(FrameKind.PONG, b"12345678") not in b"".join(other.pipe.sends)


async def test_confirmed_messages_are_not_kept() -> None:
    async with running_links() as (one, other):
        one.link.pause()
        one.link.resume([])
        for _ in range(20):
            await one.link.send(FrameKind.ACTOR, MEGABYTE)
        await anyio.wait_all_tasks_blocked()
        assert len(other.frames) == 20
    assert one.link.take_unsent() == []
    assert [number for number, _ in one.link.unconfirmed_messages()] == [19]


async def test_messages_wait_while_too_many_are_unconfirmed() -> None:
    """W2."""
    one, other = await open_links()
    one.link.pause()
    one.link.resume([(FrameKind.ACTOR, memoryview(MEGABYTE))] * 20)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(one.run)
        await anyio.wait_all_tasks_blocked()
        assert MAX_UNCONFIRMED <= one.link.unconfirmed <= MAX_UNCONFIRMED + SLICE

        one.link.close("for a test", timeout=60)
        tasks.start_soon(other.run)
    assert len(other.frames) == 20
