"""Frames: the messages do not depend on how the bytes are split, and a bad length uses no memory (W2)."""

import tracemalloc

import pytest
from hypothesis import given, strategies as st

from casty_trio._wire.transport import messages as wire
from casty_trio._wire.transport.frames import (
    CONTROL_KINDS,
    HANDSHAKE_KINDS,
    MESSAGE_KINDS,
    MORE,
    RUNNING_KINDS,
    FrameKind,
    FrameReader,
    encode_frame,
    kind_name,
    pack_header,
)
from tests.wire.transport.sessions import split

MAX_FRAME, MAX_MESSAGE = 16, 64

messages = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(sorted(MESSAGE_KINDS)), st.binary(max_size=MAX_MESSAGE)),
        st.tuples(st.sampled_from(sorted(CONTROL_KINDS)), st.binary(max_size=MAX_FRAME - 1)),
    ),
    max_size=12,
)
piece_sizes = st.lists(st.integers(1, 40), max_size=30)


def read(chunks: list[bytes]) -> tuple[list[tuple[int, bytes]], str | None]:
    reader = FrameReader(MAX_FRAME, MAX_MESSAGE)
    frames = [(kind, bytes(body)) for chunk in chunks for kind, body in reader.feed(chunk)]
    return frames, None if reader.fault is None else str(reader.fault)


@given(messages, piece_sizes, st.data())
def test_split_bytes_give_the_same_messages_and_control_frames(
    sent: list[tuple[int, bytes]], sizes: list[int], data: st.DataObject
) -> None:
    """W2: control frames may come between the pieces of a message. Messages and control frames each keep their order."""
    user = [frame for kind, body in sent if kind not in CONTROL_KINDS for frame in encode_frame(kind, body, MAX_FRAME)]
    control = [frame for kind, body in sent if kind in CONTROL_KINDS for frame in encode_frame(kind, body, MAX_FRAME)]
    for frame in reversed(control):
        user.insert(data.draw(st.integers(0, len(user))), frame)
    whole = b"".join(user)
    frames, fault = read([whole])
    assert fault is None
    assert sorted(frames) == sorted(sent)
    assert [frame for frame in frames if frame[0] not in CONTROL_KINDS] == [f for f in sent if f[0] not in CONTROL_KINDS]
    assert read(split(whole, sizes)) == (frames, None)
    assert read([whole[i : i + 1] for i in range(len(whole))]) == (frames, None)


@given(messages, st.binary(max_size=40), piece_sizes)
def test_split_bytes_give_the_same_fault(sent: list[tuple[int, bytes]], junk: bytes, sizes: list[int]) -> None:
    """W2: the good frames before the fault are returned."""
    whole = b"".join(frame for kind, body in sent for frame in encode_frame(kind, body, MAX_FRAME)) + junk
    assert read(split(whole, sizes)) == read([whole]) == read([whole[i : i + 1] for i in range(len(whole))])
    assert read([whole])[0][: len(sent)] == sent


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (pack_header(0, FrameKind.ACTOR), "length 0"),
        (pack_header(MAX_FRAME + 1, FrameKind.ACTOR), "declares 17 bytes"),
        (pack_header(2**32 - 1, FrameKind.ACTOR), "declares 4294967295 bytes"),
        (pack_header(1, 99), "kind 99"),
        (pack_header(1, 0), "kind 0"),
        (pack_header(1, FrameKind.HELLO), "HELLO"),
        (pack_header(2, FrameKind.PING | MORE), "PING frame cannot be split"),
        (pack_header(1, FrameKind.ACTOR | MORE), "is empty"),
        (pack_header(2, FrameKind.ACTOR | MORE) + b"a" + pack_header(2, FrameKind.REPLY), "between the pieces"),
        (pack_header(2, FrameKind.ACTOR | MORE) + b"a" + pack_header(2, FrameKind.REPLY | MORE), "between the pieces"),
        ((pack_header(16, FrameKind.ACTOR | MORE) + bytes(15)) * 4 + pack_header(6, FrameKind.ACTOR), "exceeds 64 bytes"),
    ],
)
def test_bad_frame_is_refused_by_its_header(data: bytes, reason: str) -> None:
    frames, fault = read([data])
    assert frames == []
    assert fault is not None
    assert reason in fault
    assert read([data[i : i + 1] for i in range(len(data))]) == (frames, fault)


@pytest.mark.parametrize("size", [0, 1, 14, 15, 16, 29, 30, 31, 64])
def test_message_of_any_size_fits_its_frames(size: int) -> None:
    body = bytes(range(size))
    chunks = encode_frame(FrameKind.ENTITY, body, MAX_FRAME)
    assert all(5 <= len(chunk) <= 4 + MAX_FRAME for chunk in chunks)
    assert len(chunks) == max(1, -(-size // (MAX_FRAME - 1)))
    assert read(list(chunks)) == ([(FrameKind.ENTITY, body)], None)


def test_nothing_is_read_after_a_fault() -> None:
    reader = FrameReader(MAX_FRAME, MAX_MESSAGE)
    [frame] = encode_frame(FrameKind.ACTOR, b"a", MAX_FRAME)
    assert len(reader.feed(frame + pack_header(0, FrameKind.ACTOR) + frame)) == 1
    assert reader.feed(frame) == []
    assert reader.fault is not None


def test_reader_notes_pings_of_the_last_feed() -> None:
    reader = FrameReader(MAX_FRAME, MAX_MESSAGE)
    ping, actor = (encode_frame(kind, b"a", MAX_FRAME)[0] for kind in (FrameKind.PING, FrameKind.ACTOR))
    assert [kind for kind, _ in reader.feed(actor + ping + actor)] == [FrameKind.ACTOR, FrameKind.PING, FrameKind.ACTOR]
    assert reader.has_session_frames
    reader.feed(actor)
    assert not reader.has_session_frames
    reader.feed(ping[:3])
    reader.feed(ping[3:])
    assert reader.has_session_frames


def test_bodies_are_read_only_and_outlive_the_reader() -> None:
    reader = FrameReader(MAX_FRAME, MAX_MESSAGE)
    whole = (
        b"".join(encode_frame(FrameKind.ACTOR, bytes(40), MAX_FRAME)) + encode_frame(FrameKind.REPLY, b"abc", MAX_FRAME)[0]
    )
    frames = [*reader.feed(whole[:-2]), *reader.feed(whole[-2:])]
    del reader
    assert all(body.readonly for _, body in frames)
    assert [bytes(body) for _, body in frames] == [bytes(40), b"abc"]


def test_declared_length_allocates_no_memory() -> None:
    """W2: the reader stores only the bytes that have arrived."""
    reader = FrameReader(2**30, 2**30)
    tracemalloc.start()
    try:
        reader.feed(pack_header(2**30, FrameKind.ACTOR | MORE) + b"a")
        reader.feed(b"b")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert reader.fault is None
    assert peak < 16 * 1024


def test_groups_of_frame_kinds_do_not_overlap() -> None:
    assert (sorted(HANDSHAKE_KINDS), sorted(CONTROL_KINDS)) == ([1, 2, 3, 4, 5], [*range(8, 20)])
    assert sorted(MESSAGE_KINDS) == [*range(32, 40), *range(41, 50), 51, 52, 54, 55, 56, 58, *range(64, 69)]
    assert not HANDSHAKE_KINDS & RUNNING_KINDS
    assert not CONTROL_KINDS & MESSAGE_KINDS
    assert all(kind < MORE for kind in HANDSHAKE_KINDS | RUNNING_KINDS)
    assert kind_name(FrameKind.TERMINATED) == "TERMINATED"


def test_path_of_a_recipient_with_a_long_id_is_cut() -> None:
    """A client may send ids of any length, and to quote millions of characters would block the node."""
    [(path, _)] = wire.recipients_of(wire.EntityFrame(0, None, "cart", 10, "x" * 1_000_000, "", wire.raw(b"")))
    assert path == "/cart/" + "x" * 1_000
