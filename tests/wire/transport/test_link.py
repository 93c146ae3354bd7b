"""Link over an in-memory stream, on Trio and asyncio: writing, queue limits, and the end of the link."""

import time
from collections.abc import Callable
from functools import partial

import anyio
import anyio.lowlevel
import pytest
import sniffio

from casty_trio._base.errors import LinkClosedError, LinkFullError, ProtocolError
from casty_trio._wire.transport.frames import FrameKind, encode_frame, pack_header
from casty_trio._wire.transport.link import MIN_PART, PART_TIME
from casty_trio.errors import MessageTooLargeError
from casty_trio.settings import LinkSettings
from tests.wire.transport.streams import open_links, running_links

pytestmark = pytest.mark.anyio

SMALL = LinkSettings(max_frame=1024, max_message=4096, queue=8192)


@pytest.fixture(autouse=True)
async def library(anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name


def frames_in(data: bytes) -> list[int]:
    """The kinds of the frames in the data of one send."""
    kinds = []
    while data:
        length = int.from_bytes(data[:4], "big")
        kinds.append(data[4] & 0x7F)
        data = data[4 + length :]
    return kinds


# --- Writing -----------------------------------------------------------------------------------------------------------


async def test_queued_messages_are_sent_together_and_in_order() -> None:
    async with running_links() as (one, other):
        for number in range(1000):
            one.link.write(FrameKind.ACTOR, b"%d" % number)
        await anyio.wait_all_tasks_blocked()
        assert other.bodies == [b"%d" % number for number in range(1000)]
        assert len(one.pipe.sends) == 1


async def test_first_replies_are_sent_before_all_requests_are_read() -> None:
    """Both ends can work at the same time, although the 64 requests arrive together."""
    async with running_links() as (one, other):
        other.on_frame = lambda: other.link.write(FrameKind.REPLY, b"reply")
        for _ in range(64):
            one.link.write(FrameKind.ACTOR, b"question")
        await anyio.wait_all_tasks_blocked()
        replies = [len(frames_in(sent)) for sent in other.pipe.sends]
        assert replies[0] <= 32
        assert sum(replies) == 64
        assert len(one.bodies) == 64


async def test_other_tasks_run_between_messages_that_take_long() -> None:
    def reply_slowly() -> None:
        time.sleep(1.5 * PART_TIME / MIN_PART)
        other.link.write(FrameKind.REPLY, b"reply")

    async with running_links() as (one, other):
        other.on_frame = reply_slowly
        for _ in range(160):  # without the time limit, a part would have 48 messages
            one.link.write(FrameKind.ACTOR, b"question")
        await anyio.wait_all_tasks_blocked()
        assert max(len(frames_in(sent)) for sent in other.pipe.sends) <= 32
        assert len(one.bodies) == 160


async def test_control_frames_overtake_messages_and_their_pieces() -> None:
    async with running_links(LinkSettings(max_frame=200_000, max_message=1_000_000)) as (one, other):
        one.link.write(FrameKind.ACTOR, b"first")
        one.link.write(FrameKind.REPLY, bytes(900_000))
        one.link.write_control(FrameKind.CANCEL, b"0")
        one.pipe.hold()
        await anyio.wait_all_tasks_blocked()
        one.link.write_control(FrameKind.CANCEL, b"1")
        one.pipe.release()
        await anyio.wait_all_tasks_blocked()
        assert frames_in(one.pipe.sends[0]) == [FrameKind.CANCEL, FrameKind.ACTOR, FrameKind.REPLY]
        assert frames_in(one.pipe.sends[1]) == [FrameKind.CANCEL, FrameKind.REPLY]
        assert [kind for kind, _ in other.frames] == [FrameKind.CANCEL, FrameKind.ACTOR, FrameKind.CANCEL, FrameKind.REPLY]


async def test_size_of_each_send_is_limited() -> None:
    async with running_links() as (one, other):
        for number in range(50):
            one.link.write(FrameKind.ACTOR, bytes([number]) * 30_000)
        await anyio.wait_all_tasks_blocked()
        assert max(map(len, one.pipe.sends)) <= 256 * 1024
        assert len(one.pipe.sends) < 10
        assert [body[0] for body in other.bodies] == list(range(50))


async def test_messages_of_every_size_keep_their_order() -> None:
    async with running_links(SMALL) as (one, other):
        bodies = [bytes([number]) * size for number, size in enumerate((1, 1018, 1019, 1023, 1024, 4096, 0, 3000, 5))]
        for body in bodies:
            await one.link.send(FrameKind.ENTITY, body)
        await anyio.wait_all_tasks_blocked()
        assert other.frames == [(FrameKind.ENTITY, body) for body in bodies]


async def test_messages_that_arrive_with_the_handshake_are_delivered_first() -> None:
    one, other = await open_links()
    other.link.write(FrameKind.ACTOR, b"early")
    other.link.write(FrameKind.ACTOR, b"later")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(one.run)
        tasks.start_soon(other.run)
        await anyio.wait_all_tasks_blocked()
        assert one.bodies == [b"early", b"later"]
        tasks.cancel_scope.cancel()


async def test_pings_get_pongs() -> None:
    async with running_links() as (one, other):
        one.link.write_control(FrameKind.PING, b"42")
        await anyio.wait_all_tasks_blocked()
        assert one.link.session.pong == b"42"
        assert one.frames == other.frames == []


async def test_invalid_message_raises_at_its_sender() -> None:
    """W4: the link stays open."""
    async with running_links(SMALL) as (one, other):
        with pytest.raises(MessageTooLargeError):
            one.link.write(FrameKind.ACTOR, bytes(4097))
        with pytest.raises(MessageTooLargeError):
            await one.link.send(FrameKind.ACTOR, bytes(4097))
        with pytest.raises(MessageTooLargeError):
            one.link.write_control(FrameKind.NACK, bytes(1024))
        one.link.write(FrameKind.ACTOR, b"fine")
        await anyio.wait_all_tasks_blocked()
        assert other.bodies == [b"fine"]


# --- Queue limits ------------------------------------------------------------------------------------------------------


async def test_queue_limit_includes_the_data_that_is_being_sent() -> None:
    """W6: queues are bounded."""
    async with running_links(SMALL) as (one, other):
        one.pipe.hold()
        sent = SMALL.queue // 100
        for _ in range(sent):
            one.link.write(FrameKind.ACTOR, bytes(95))
            await anyio.lowlevel.checkpoint()
        with pytest.raises(LinkFullError, match=r"the connection to .* is full"):
            one.link.write(FrameKind.ACTOR, bytes(95))
        assert one.link.pending_bytes == sent * 100
        statistics = one.link.statistics()
        assert (statistics.queued, statistics.peak, statistics.refused) == (sent * 100, sent * 100, 1)
        one.pipe.release()
        await anyio.wait_all_tasks_blocked()
        assert len(other.frames) == sent
        assert one.link.pending_bytes == 0
        one.link.write(FrameKind.ACTOR, b"again")


async def test_control_frames_have_their_own_limit() -> None:
    async with running_links(SMALL) as (one, other):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, b"")
        await anyio.wait_all_tasks_blocked()
        for _ in range(4 * SMALL.max_frame // 32):
            one.link.write_control(FrameKind.CANCEL, bytes(27))
        with pytest.raises(LinkFullError, match="CANCEL"):
            one.link.write_control(FrameKind.CANCEL, b"")
        one.link.write(FrameKind.ACTOR, b"messages have their own room")
        other.link.write_control(FrameKind.PING, b"")
        await anyio.wait_all_tasks_blocked()
        assert one.link.statistics().refused == 2  # there was no room for the PONG either


async def test_largest_message_fits_into_an_empty_queue_of_its_size() -> None:
    async with running_links(LinkSettings(max_frame=1024, max_message=4096, queue=4096)) as (one, other):
        one.link.write(FrameKind.ACTOR, bytes(4096))
        with pytest.raises(LinkFullError):
            one.link.write(FrameKind.ACTOR, b"")
        await one.link.send(FrameKind.ACTOR, bytes(4096))
        await anyio.wait_all_tasks_blocked()
        assert other.bodies == [bytes(4096)] * 2


async def test_waiting_senders_get_room_in_their_order() -> None:
    async with running_links(SMALL) as (one, other), anyio.create_task_group() as senders:
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, bytes(4000))
        one.link.write(FrameKind.ACTOR, bytes(4000))
        for number in range(20):
            senders.start_soon(one.link.send, FrameKind.ACTOR, bytes([number]) * (2000 if number % 3 else 1))
            await anyio.wait_all_tasks_blocked()
        with pytest.raises(LinkFullError):
            one.link.write(FrameKind.ACTOR, b"")
        waiting = one.link.statistics().waiting
        assert waiting > 10
        one.pipe.release()
        await anyio.wait_all_tasks_blocked()
        assert [body[0] for body in other.bodies[2:]] == list(range(20))
        assert one.link.statistics().waiting == 0


MOVING = [
    FrameKind.PLACEMENT,
    FrameKind.FLUSH_MARKER,
    FrameKind.FORWARDED_MESSAGE,
    FrameKind.HAND_OFF_COMPLETE,
    FrameKind.DATA,
]


@pytest.mark.parametrize("kind", MOVING)
async def test_messages_of_a_moving_shard_do_not_wait_behind_senders(kind: int) -> None:
    async with running_links(SMALL) as (one, _), anyio.create_task_group() as senders:
        one.pipe.hold()
        for _ in range(4):
            senders.start_soon(one.link.send, FrameKind.ACTOR, bytes(4000))
        await anyio.wait_all_tasks_blocked()
        assert one.link.statistics().waiting > 0
        one.link.write(kind, b"")
        senders.cancel_scope.cancel()


async def test_forwarded_messages_leave_room_for_shared_data_and_replies() -> None:
    async with running_links(SMALL) as (one, _):
        one.pipe.hold()
        for _ in range(4):
            one.link.write(FrameKind.FORWARDED_MESSAGE, bytes(4000))
        with pytest.raises(LinkFullError):
            one.link.write(FrameKind.FORWARDED_MESSAGE, bytes(4000))
        one.link.write(FrameKind.DATA, bytes(4000))
        one.link.write(FrameKind.REPLY, bytes(4000))


async def test_caller_that_has_waited_for_room_writes_several_messages_before_others_that_wait() -> None:
    async with running_links(SMALL) as (one, other), anyio.create_task_group() as tasks:
        one.pipe.hold()
        refused = []

        async def wait_and_write() -> None:
            await one.link.wait_for_room(FrameKind.ENTITY, bytes(4000))
            try:
                for _ in range(2):
                    one.link.write(FrameKind.ENTITY, bytes(4000))
            except LinkFullError as error:
                refused.append(error)

        for number in range(20):
            tasks.start_soon(wait_and_write if number == 5 else partial(one.link.send, FrameKind.ACTOR, bytes(4000)))
            await anyio.wait_all_tasks_blocked()
        one.pipe.release()
        await anyio.wait_all_tasks_blocked()
        assert not refused
        assert len(other.frames) == 21


async def test_unused_turn_to_write_goes_to_nobody_else() -> None:
    async with running_links(SMALL) as (one, _), anyio.create_task_group() as senders:
        await one.link.wait_for_room(FrameKind.ENTITY, b"")
        one.pipe.hold()
        for _ in range(4):
            senders.start_soon(one.link.send, FrameKind.ACTOR, bytes(4000))
        await anyio.wait_all_tasks_blocked()
        with pytest.raises(LinkFullError):
            one.link.write(FrameKind.ACTOR, b"")
        senders.cancel_scope.cancel()


async def test_cancelled_send_queues_nothing_and_lets_the_next_one_proceed() -> None:
    async with running_links(SMALL) as (one, other), anyio.create_task_group() as senders:
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, bytes(4000))
        one.link.write(FrameKind.ACTOR, bytes(3000))
        with anyio.CancelScope() as scope:
            senders.start_soon(one.link.send, FrameKind.ACTOR, b"small")
            scope.cancel()
            await one.link.send(FrameKind.ACTOR, b"cancelled before")
        scopes = []

        async def send(body: bytes) -> None:
            with anyio.CancelScope() as scope:
                scopes.append(scope)
                await one.link.send(FrameKind.ACTOR, body)

        senders.start_soon(send, b"large" + bytes(4000))
        await anyio.wait_all_tasks_blocked()
        senders.start_soon(send, b"next")
        await anyio.wait_all_tasks_blocked()
        assert one.link.statistics().waiting == 2
        scopes[0].cancel()
        await anyio.wait_all_tasks_blocked()
        assert one.link.statistics().waiting == 0
        one.pipe.release()
        await anyio.wait_all_tasks_blocked()
        assert other.bodies[2:] == [b"small", b"next"]


async def test_send_that_is_cancelled_when_there_is_room_queues_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_links(SMALL) as (one, other):
        scope, send = anyio.CancelScope(), one.pipe.send

        async def send_and_cancel(item: bytes) -> None:
            await send(item)
            scope.cancel()  # the writer makes room in the same turn

        monkeypatch.setattr(one.pipe, "send", send_and_cancel)
        one.link.write(FrameKind.ACTOR, bytes(4000))
        one.link.write(FrameKind.ACTOR, bytes(4000))
        with scope:
            await one.link.send(FrameKind.ACTOR, bytes(4000))
        assert scope.cancelled_caught
        await anyio.wait_all_tasks_blocked()
        assert len(other.bodies) == 2


# --- The end ------------------------------------------------------------------------------------------------------------


async def test_close_flushes_the_queue_and_fails_waiting_senders() -> None:
    async with running_links(SMALL) as (one, other), anyio.create_task_group() as tasks:
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, bytes(4000))
        one.link.write(FrameKind.ACTOR, bytes(4000))

        async def wait_for_room() -> None:
            with pytest.raises(LinkClosedError, match="closed: enough"):
                await one.link.send(FrameKind.ACTOR, bytes(1000))

        tasks.start_soon(wait_for_room)
        await anyio.wait_all_tasks_blocked()
        one.link.close("enough")
        one.link.close("twice")
        for refused in (one.link.write, one.link.write_control):
            with pytest.raises(LinkClosedError, match="closed: enough"):
                refused(FrameKind.PING, b"")
        with pytest.raises(LinkClosedError):
            await one.link.send(FrameKind.ACTOR, b"")
        one.pipe.release()
        await one.done.wait()
        await other.done.wait()
        assert len(other.frames) == 2
        assert (one.result, one.link.error) == ("closed: enough", None)
        assert (other.result, other.link.error) == ("goodbye: enough", None)
        assert one.pipe.closed
        assert other.pipe.closed


async def test_messages_that_the_peer_sent_before_the_goodbye_are_delivered() -> None:
    async with running_links() as (one, other):
        other.pipe.hold()
        other.link.write(FrameKind.ACTOR, b"on its way")
        await anyio.wait_all_tasks_blocked()
        one.link.close("enough")
        other.pipe.release()
        await one.done.wait()
        assert one.bodies == [b"on its way"]


async def test_both_ends_can_close_concurrently_and_flush_their_queues() -> None:
    async with running_links() as (one, other):
        for end in (one, other):
            end.link.write(FrameKind.ACTOR, b"last words")
            end.link.close("me first")
        await one.done.wait()
        await other.done.wait()
        assert one.bodies == other.bodies == [b"last words"]
        assert one.result == other.result == "closed: me first"


async def test_link_closed_before_it_runs_flushes_its_queue() -> None:
    one, other = await open_links()
    one.link.write(FrameKind.ACTOR, b"hello")
    one.link.close("immediately")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(one.run)
        tasks.start_soon(other.run)
    assert other.bodies == [b"hello"]


async def test_end_of_the_stream_without_a_goodbye_is_an_error() -> None:
    async with running_links() as (one, other):
        await other.pipe.send(b"\0\0\0\x02\x21a\0\0")  # a message, and the start of another
        await other.pipe.send_eof()
        await one.done.wait()
        assert one.bodies == [b"a"]
        assert isinstance(one.link.error, LinkClosedError)
        assert one.result == str(one.link.error) == "the peer closed the connection without a goodbye"
        with pytest.raises(LinkClosedError, match="without a goodbye"):
            one.link.write(FrameKind.ACTOR, b"")


async def test_reset_ends_both_links_with_a_reason() -> None:
    async with running_links() as (one, other):
        one.link.write(FrameKind.ACTOR, b"a")
        one.pipe.reset()
        await one.done.wait()
        await other.done.wait()
        assert isinstance(one.link.error, LinkClosedError)
        assert one.result == other.result == "the connection was lost: the fake broke"


async def test_bad_frame_ends_the_link_and_the_peer_gets_the_reason() -> None:
    """W2: the messages before the bad frame are delivered."""
    async with running_links() as (one, other):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, b"written")
        await anyio.wait_all_tasks_blocked()
        one.link.write(FrameKind.ACTOR, b"not any more")
        [good] = encode_frame(FrameKind.ACTOR, b"good", 1024)
        await other.pipe.send(good + pack_header(1, 99) + good)
        await anyio.wait_all_tasks_blocked()
        one.pipe.release()
        await one.done.wait()
        await other.done.wait()
        assert one.bodies == [b"good"]
        assert isinstance(one.link.error, ProtocolError)
        assert one.result == "protocol error: a frame of kind 99 is not allowed here"
        assert other.result == "goodbye: protocol error: a frame of kind 99 is not allowed here"
        assert other.bodies == [b"written"]
        assert [bytes(body) for _, body in one.link.take_unsent()] == [b"not any more"]


async def test_bad_frame_drops_a_partly_written_message_and_keeps_the_next() -> None:
    async with running_links(LinkSettings(max_frame=1024, max_message=2**20)) as (one, other):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, bytes(400_000))
        await anyio.wait_all_tasks_blocked()
        one.link.write(FrameKind.ACTOR, b"next")
        await other.pipe.send(pack_header(1, 99))
        await anyio.wait_all_tasks_blocked()
        one.pipe.release()
        await other.done.wait()
        assert other.result == "goodbye: protocol error: a frame of kind 99 is not allowed here"
        assert [bytes(body) for _, body in one.link.take_unsent()] == [b"next"]


def strict(allowed: bytes, reason: str, received: list[bytes]) -> Callable[[int, memoryview], None]:
    """A frame handler that accepts only one body."""

    def on_frame(kind: int, body: memoryview) -> None:
        received.append(bytes(body))
        if body != allowed:
            raise ProtocolError(reason)

    return on_frame


async def test_body_that_the_handler_refuses_ends_the_link() -> None:
    """W2: like a bad frame. No later frame is delivered, and `run` raises nothing."""
    one, other = await open_links()
    received, reason = list[bytes](), "no \n" + 300 * "x"
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(other.run)
        for body in (b"good", b"bad", b"good"):
            other.link.write(FrameKind.ACTOR, body)
        assert await one.link.run(strict(b"good", reason, received)) == f"protocol error: {reason}"
    assert received == [b"good", b"bad"]
    assert isinstance(one.link.error, ProtocolError)
    assert other.result is not None
    assert other.result.startswith("goodbye: protocol error: no ")
    assert other.result.isprintable()
    assert len(other.result) < 250
    assert other.link.error is None


async def test_body_refused_after_the_own_goodbye_is_not_reported_to_the_peer() -> None:
    """W2: the peer has already received a reason."""
    one, other = await open_links()
    received = list[bytes]()
    async with anyio.create_task_group() as tasks:
        await other.pipe.send(*encode_frame(FrameKind.ACTOR, b"bad", 1024))
        one.link.close("enough")
        tasks.start_soon(other.run)
        assert await one.link.run(strict(b"good", "wrong", received)) == "protocol error: wrong"
    assert received == [b"bad"]
    assert other.result == "goodbye: enough"


async def test_exception_of_the_frame_handler_leaves_run_unchanged() -> None:
    one, other = await open_links()
    error = KeyError("mine")

    def on_frame(kind: int, body: memoryview) -> None:
        raise error

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(other.run)
        other.link.write(FrameKind.ACTOR, b"a")
        with pytest.raises(KeyError) as caught:
            await one.link.run(on_frame)
        assert caught.value is error
        assert error.__context__ is None
        assert one.pipe.closed
    assert isinstance(other.link.error, LinkClosedError)


async def test_cancelled_run_closes_the_stream_and_keeps_unsent_messages() -> None:
    async with running_links(LinkSettings(max_frame=1024, max_message=2**20)) as (one, _):
        one.link.write(FrameKind.ACTOR, bytes(400_000))  # partly sent when the link ends
        one.pipe.hold()
        await anyio.wait_all_tasks_blocked()
        one.link.write(FrameKind.REPLY, b"small")
        one.link.write_control(FrameKind.CANCEL, b"1")
        one.link.write(FrameKind.ENTITY, bytes(3000))
        one.scope.cancel()
        await one.done.wait()
        assert one.pipe.closed
        assert one.result is None
        assert [(kind, len(body)) for kind, body in one.link.take_unsent()] == [
            (FrameKind.REPLY, 5),
            (FrameKind.ENTITY, 3000),
        ]
        assert one.link.take_unsent() == []
        with pytest.raises(LinkClosedError):
            one.link.write(FrameKind.ACTOR, b"")


async def test_statistics_count_both_directions() -> None:
    async with running_links(SMALL) as (one, other):
        one.link.write(FrameKind.ACTOR, b"a")
        one.link.write(FrameKind.ACTOR, bytes(3000))
        one.link.write_control(FrameKind.CANCEL, b"1")
        await anyio.wait_all_tasks_blocked()
        sender, receiver = one.link.statistics(), other.link.statistics()
        assert (sender.frames_out, receiver.frames_in) == (3, 3)
        assert sender.bytes_out == receiver.bytes_in == sum(map(len, one.pipe.sends))
        assert (sender.frames_in, sender.queued, sender.waiting, sender.refused) == (0, 0, 0, 0)
        assert sender.peak == sender.bytes_out
        assert "alice" in repr(one.link)
        assert "bob" in repr(one.link)
