"""Handshake of a link: refusals on both sides, deadlines and cancellation (W3), and links over real sockets."""

from collections.abc import Iterable

import anyio
import pytest
import sniffio
import trio
from anyio.abc import SocketAttribute, SocketStream

from casty_trio._base.errors import HandshakeTimeoutError
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link, open_link
from casty_trio._wire.transport.session import Identity, Session
from casty_trio.errors import HandshakeError
from casty_trio.settings import LinkSettings
from tests.wire.transport.sessions import ALICE, BOB, LIMITS, acceptor, dialer
from tests.wire.transport.streams import Pipe, open_links, pipes, running_links


async def refusal_codes(*ends: tuple[Pipe, Session]) -> list[str]:
    """Shake hands on each end, and return the error codes."""
    failed: dict[int, str] = {}

    async def one(number: int, pipe: Pipe, session: Session) -> None:
        with pytest.raises(HandshakeError) as caught:
            await open_link(pipe, session)
        failed[number] = caught.value.code
        assert pipe.closed

    async with anyio.create_task_group() as tasks:
        for number, (pipe, session) in enumerate(ends):
            tasks.start_soon(one, number, pipe, session)
    return [failed[number] for number in range(len(ends))]


def refused_pairs() -> Iterable[tuple[str, Session, Session]]:
    """An error code, with a dialer and an acceptor that refuse each other for this reason."""
    yield "system", dialer(Identity("bank", "node", "x", 9)), acceptor()
    yield "self", dialer(ALICE), acceptor(ALICE)
    yield "role", dialer(), acceptor(Identity("shop", "client", "c", 5))
    full = Session(BOB, dialer=False, nonce=bytes(32), limits=LIMITS, admit=lambda _: HandshakeError("busy", "later"))
    yield "busy", dialer(), full


@pytest.mark.anyio
async def test_both_sides_get_the_code_of_a_refusal(anyio_backend_name: str) -> None:
    """W3: a refused peer can report the reason."""
    assert sniffio.current_async_library() == anyio_backend_name
    for code, one, other in refused_pairs():
        here, there = pipes()
        assert await refusal_codes((here, one), (there, other)) == [code, code]


@pytest.mark.anyio
async def test_garbage_and_lost_streams_have_error_codes(anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    here, there = pipes()
    await there.send(b"GET / HTTP/1.1\r\n\r\n")
    assert await refusal_codes((here, acceptor())) == ["protocol"]
    here, there = pipes()
    await there.aclose()
    assert await refusal_codes((here, dialer())) == ["closed"]
    here, there = pipes()
    here.reset()
    assert await refusal_codes((here, acceptor())) == ["closed"]


@pytest.mark.anyio
async def test_cancelled_handshake_closes_the_stream(anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    here, _ = pipes()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(open_link, here, dialer())
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert here.closed


async def test_handshake_with_a_silent_peer_ends_at_the_deadline(autojump_clock: trio.testing.MockClock) -> None:
    """W3: for the dialer and for the acceptor."""
    for session in (dialer(), acceptor()):
        here, _ = pipes()
        started = trio.current_time()
        with pytest.raises(HandshakeTimeoutError, match=r"more than 5.0 s"):
            await open_link(here, session)
        assert LIMITS.handshake_timeout <= trio.current_time() - started < LIMITS.handshake_timeout + 1
        assert here.closed


async def test_single_bytes_do_not_extend_the_deadline(autojump_clock: trio.testing.MockClock) -> None:
    here, there = pipes()
    hello = dialer().data_to_send()

    async def send_slowly() -> None:
        for number in range(len(hello)):
            await trio.sleep(0.7)
            await there.send(hello[number : number + 1])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_slowly)
        with pytest.raises(HandshakeTimeoutError):
            await open_link(here, acceptor())
        nursery.cancel_scope.cancel()


async def test_refusal_does_not_wait_for_a_peer_that_reads_nothing(autojump_clock: trio.testing.MockClock) -> None:
    here, there = pipes()
    await there.send(b"\0\0\0\x01\x63")
    here.hold()
    started = trio.current_time()
    with pytest.raises(HandshakeError, match="protocol"):
        await open_link(here, acceptor())
    assert trio.current_time() - started < LIMITS.handshake_timeout
    assert here.closed


async def test_close_flushes_for_the_close_timeout_at_most(autojump_clock: trio.testing.MockClock) -> None:
    async with running_links() as (one, _):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, b"stuck")
        await trio.testing.wait_all_tasks_blocked()
        started = trio.current_time()
        one.link.close("enough")
        await one.done.wait()
        assert trio.current_time() - started == pytest.approx(LIMITS.close_timeout)
        assert one.result == "closed: enough; 21 bytes were not sent within LinkSettings.close_timeout"


async def test_close_waits_for_a_silent_peer_for_the_close_timeout(autojump_clock: trio.testing.MockClock) -> None:
    one, _ = await open_links()
    one.link.close("enough")
    started = trio.current_time()
    assert await one.link.run(lambda kind, body: None) == "closed: enough"
    assert trio.current_time() - started == pytest.approx(LIMITS.close_timeout)


async def test_bad_frame_ends_the_link_although_the_peer_reads_nothing(autojump_clock: trio.testing.MockClock) -> None:
    async with running_links() as (one, other):
        one.pipe.hold()
        one.link.write(FrameKind.ACTOR, b"stuck")
        await other.pipe.send(b"\0\0\0\0\0")
        started = trio.current_time()
        await one.done.wait()
        assert trio.current_time() - started < LIMITS.close_timeout


async def test_link_that_cannot_write_still_reads_the_last_frames(autojump_clock: trio.testing.MockClock) -> None:
    one, other = await open_links()
    await other.pipe.send(b"".join(other.link.session.frame(FrameKind.ACTOR, b"last")) + other.link.session.goodbye("bye"))
    await other.pipe.aclose()
    one.link.write(FrameKind.ACTOR, b"nobody reads this")
    await one.run()
    assert one.bodies == [b"last"]
    assert one.result == "goodbye: bye"


# --- Real sockets ------------------------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_links_exchange_messages_over_real_sockets(anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    sizes: list[int] = []
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:

        async def echo(stream: SocketStream) -> None:
            link = await open_link(stream, acceptor())
            assert await link.run(lambda kind, body: link.write(kind, bytes(body))) == "goodbye: done"
            tasks.cancel_scope.cancel()

        tasks.start_soon(listener.serve, echo)
        stream = await anyio.connect_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port))
        link = await open_link(stream, dialer())

        def on_frame(kind: int, body: memoryview) -> None:
            sizes.append(len(body))
            if len(sizes) == 2003:
                link.close("done")

        for size in (*[64] * 2000, 3_000_000, 0, 65_536):
            await link.send(FrameKind.ACTOR, bytes(size))
        assert await link.run(on_frame) == "closed: done"
    assert sizes == [*[64] * 2000, 3_000_000, 0, 65_536]


@pytest.mark.anyio
async def test_cancelling_a_link_whose_peer_reads_nothing_leaks_no_socket(anyio_backend_name: str) -> None:
    """A leaked socket is a ResourceWarning, which is an error here."""
    assert sniffio.current_async_library() == anyio_backend_name
    limits = LinkSettings(queue=32 * 1024 * 1024)
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:
        done = anyio.Event()

        async def read_nothing(stream: SocketStream) -> None:
            async with stream:
                await open_link(stream, acceptor(limits=limits))
                await done.wait()

        tasks.start_soon(listener.serve, read_nothing)
        stream = await anyio.connect_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port))
        link = await open_link(stream, dialer(limits=limits))
        for _ in range(8):
            link.write(FrameKind.ACTOR, bytes(4_000_000))

        async def run(link: Link) -> None:
            with anyio.CancelScope() as scope:
                tasks.start_soon(cancel_when_stuck, scope)
                await link.run(lambda kind, body: None)

        async def cancel_when_stuck(scope: anyio.CancelScope) -> None:
            await anyio.wait_all_tasks_blocked()
            scope.cancel()

        await run(link)
        assert link.pending_bytes > 0
        done.set()
        tasks.cancel_scope.cancel()
