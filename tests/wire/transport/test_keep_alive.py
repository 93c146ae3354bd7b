"""Keep-alive of a link: PINGs to a silent peer, and the end of the link if it does not reply."""

import math

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from casty_trio._base.errors import LinkClosedError
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.settings import LinkSettings
from tests.wire.transport.streams import End, open_links, running_links


def limits(keep_alive: float = 1.0, dead_after: float = 3.0) -> LinkSettings:
    return LinkSettings(keep_alive=keep_alive, dead_after=dead_after)


def pings(end: End) -> int:
    """The number of PINGs that this end has sent."""
    return sum(data.count(bytes([0, 0, 0, 9, FrameKind.PING])) for data in end.pipe.sends)


async def test_link_to_a_silent_peer_ends_after_pings_without_reply(autojump_clock: MockClock) -> None:
    """W6: the link sends a PING every ``keep_alive`` seconds, and ends after ``dead_after``."""
    async with running_links(limits()) as (one, other):
        await trio.sleep(10.5)
        assert not one.done.is_set()
        assert 4 <= pings(one) <= 11
        other.pipe.hold()
        started, earlier_pings = trio.current_time(), pings(one)
        await one.done.wait()
        assert 3.0 <= trio.current_time() - started + 1.0 <= 5.0
        assert pings(one) - earlier_pings >= 2
        assert isinstance(one.link.error, LinkClosedError)
        assert "nothing came from the peer for 3.0 s" in one.link.reason


async def test_idle_peer_that_replies_keeps_its_link(autojump_clock: MockClock) -> None:
    """L14: also if ``keep_alive`` and ``dead_after`` are equal."""
    async with running_links(limits(2.0, 2.0)) as (one, other):
        await trio.sleep(100)
        assert not one.done.is_set()
        other.pipe.hold()
        started = trio.current_time()
        await one.done.wait()
        assert trio.current_time() - started <= 6


async def test_peer_that_sends_too_fast_does_not_lose_the_connection(autojump_clock: MockClock) -> None:
    one, other = await open_links(limits())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.link.run, lambda kind, body: None, lambda size: 0.5)
        nursery.start_soon(other.run)
        for _ in range(60):
            other.link.write(FrameKind.ACTOR, bytes(100_000))
        await trio.sleep(20)
        assert one.link.statistics().frames_in < 60
        assert not other.done.is_set()
        nursery.cancel_scope.cancel()


async def test_link_with_infinite_dead_after_never_ends(autojump_clock: MockClock) -> None:
    """L14: the silent peer gets PINGs forever."""
    async with running_links(limits(1.0, math.inf)) as (one, other):
        other.pipe.hold()
        await trio.sleep(1_000)
        assert not one.done.is_set()


@pytest.mark.parametrize("pause", [2.5, 10.0, 3_600.0])
async def test_paused_process_does_not_give_up_its_peer(mock_clock: MockClock, pause: float) -> None:
    """W6: it has not read the frames of the pause yet. A peer that stays silent afterwards is given up."""
    async with running_links(limits()) as (one, other):
        other.pipe.hold()
        mock_clock.jump(1.0)
        await wait_all_tasks_blocked()
        assert pings(one) == 1
        mock_clock.jump(pause)
        await wait_all_tasks_blocked()
        assert not one.done.is_set()
        other.pipe.release()
        await wait_all_tasks_blocked()
        for _ in range(10):
            mock_clock.jump(0.5)
            await wait_all_tasks_blocked()
        assert not one.done.is_set()
        other.pipe.hold()
        for _ in range(10):
            mock_clock.jump(0.5)
            await wait_all_tasks_blocked()
        assert one.done.is_set()


async def test_message_after_a_long_block_is_not_written_to_a_closed_connection(mock_clock: MockClock) -> None:
    """W5: the next connection can send it. The peer has closed this one, because it got no reply."""
    async with running_links(limits()) as (one, _):
        mock_clock.jump(10.0)
        one.pipe.reset()
        one.link.write(FrameKind.ACTOR, b"after the block")
        await one.done.wait()
        assert [bytes(body) for _, body in one.link.take_unsent()] == [b"after the block"]


async def test_message_after_a_long_block_arrives_if_the_connection_is_open(autojump_clock: MockClock) -> None:
    async with running_links(limits()) as (one, other):
        autojump_clock.jump(10.0)
        one.link.write(FrameKind.ACTOR, b"after the block")
        await trio.sleep(1)
        assert other.bodies == [b"after the block"]


async def test_process_that_is_blocked_again_and_again_still_sends(mock_clock: MockClock) -> None:
    """W6: each block is shorter than ``dead_after``, and other tasks run only for a moment in between."""
    async with running_links(limits()) as (one, other):
        for _ in range(5):
            mock_clock.jump(2.5)
            one.link.write(FrameKind.ACTOR, b"between two blocks")
            await wait_all_tasks_blocked()
        assert len(other.bodies) == 5


async def test_abandoned_link_returns_its_unsent_messages(autojump_clock: MockClock) -> None:
    """W5: immediately and in order, while its tasks still end."""
    async with running_links(limits()) as (one, _):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, b"flying")
        await wait_all_tasks_blocked()
        for number in range(3):
            one.link.write(FrameKind.ACTOR, b"%d" % number)
        one.link.abandon("for a test")
        assert [bytes(body) for _, body in one.link.take_unsent()] == [b"0", b"1", b"2"]
        with pytest.raises(LinkClosedError):
            one.link.write(FrameKind.ACTOR, b"late")
        assert one.link.unconfirmed == len(b"flying") + 5
        await one.done.wait()
        assert one.link.reason == "for a test"


async def test_link_abandoned_before_it_runs_ends_immediately(autojump_clock: MockClock) -> None:
    one, other = await open_links(limits())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other.run)
        one.link.abandon("for a test")
        with trio.fail_after(1):
            await one.run()
        nursery.cancel_scope.cancel()
    assert one.link.reason == "for a test"
