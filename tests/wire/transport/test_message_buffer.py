"""Buffer of the messages that wait for a connection, on a node and on a client."""

import pytest

from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.message_buffer import BufferedMessage, MessageBuffer
from casty_trio.errors import MessageTooLargeError


def message(number: int, uid: int = 0, size: int = 10) -> BufferedMessage:
    return BufferedMessage(FrameKind.ACTOR, bytes(size), uid, number)


def test_buffer_is_bounded_and_returns_messages_in_order() -> None:
    """W6: it returns the messages for one process of a node. A single message always fits."""
    buffer = MessageBuffer(100)
    assert buffer.fits(message(1, size=10_000))
    for number in range(1, 6):
        buffer.add(message(number, uid=number % 2))
    assert not buffer.fits(message(6, size=40))
    assert (len(buffer), buffer.size) == (5, 75)
    assert buffer.remove_ask(2)
    assert not buffer.remove_ask(2)
    buffer.put_first([message(8), message(9)])
    assert [item.ask for item in buffer] == [8, 9, 1, 3, 4, 5]
    assert [item.ask for item in buffer.take({0, 7})] == [8, 9, 4]
    assert not buffer.remove_ask(8)
    assert [item.ask for item in buffer.take({0, 1})] == [1, 3, 5]
    assert (len(buffer), buffer.size, buffer.take()) == (0, 0, [])


def test_single_message_never_makes_the_buffer_overflow() -> None:
    """K4."""
    buffer = MessageBuffer(100)
    buffer.add(message(1, size=200))
    assert not buffer.overflowing
    buffer.add(message(2))
    assert buffer.overflowing


def test_oldest_message_without_an_ask_is_taken_first() -> None:
    """K4."""
    buffer = MessageBuffer(100)
    for number, size in ((1, 10), (0, 11), (2, 10), (0, 12)):
        buffer.add(message(number, size=size))
    assert [len(buffer.take_oldest().body) for _ in range(2)] == [11, 12]
    assert [buffer.take_oldest().ask for _ in range(2)] == [1, 2]
    assert buffer.size == 0


def test_message_above_the_limit_of_every_peer_is_refused() -> None:
    buffer = MessageBuffer(100, max_size=50)
    buffer.check(bytes(50))
    with pytest.raises(MessageTooLargeError, match="51 bytes exceeds the limit of 50"):
        buffer.check(bytes(51))
