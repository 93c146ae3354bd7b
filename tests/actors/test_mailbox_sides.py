"""L16: the two sides of a mailbox as channels, on both event loops."""

import asyncio
import math
from collections.abc import Awaitable, Callable

import anyio
import pytest
import trio

from casty_trio.actors import open_mailbox
from casty_trio.errors import SettingsError
from casty_trio.testing import wait_all_tasks_blocked
from tests.helpers.event_loops import only_on_asyncio

pytestmark = pytest.mark.anyio


async def test_iteration_gives_all_messages_and_ends_when_the_last_send_side_is_closed() -> None:
    send, receive = open_mailbox[int](math.inf)
    with send, send.clone() as clone:
        send.send_nowait(1)
        await clone.send(2)
    async with receive:
        assert [message async for message in receive] == [1, 2]
    assert receive.statistics().open_receive_channels == 0


@pytest.mark.parametrize("capacity", [0, 1])
async def test_senders_get_room_in_the_order_of_their_arrival(capacity: int) -> None:
    """L16."""
    send, receive = open_mailbox[int](capacity)
    async with anyio.create_task_group() as tasks:
        for number in range(5):
            tasks.start_soon(send.send, number)
            await wait_all_tasks_blocked()
        assert send.statistics().tasks_waiting_send == 5 - capacity
        assert [receive.receive_nowait() for _ in range(5)] == [0, 1, 2, 3, 4]


async def test_exceptions_are_those_of_trio_and_of_anyio() -> None:
    def raised(call: Callable[[], object], kind: type[Exception]) -> Exception:
        with pytest.raises(kind) as caught:
            call()
        return caught.value

    send, receive = open_mailbox[int](0)
    assert isinstance(raised(receive.receive_nowait, trio.WouldBlock), anyio.WouldBlock)
    send.close()
    assert isinstance(raised(receive.receive_nowait, trio.EndOfChannel), anyio.EndOfStream)
    assert isinstance(raised(send.clone, trio.ClosedResourceError), anyio.ClosedResourceError)
    send, receive = open_mailbox[int](0)
    receive.close()
    assert isinstance(raised(lambda: send.send_nowait(1), trio.BrokenResourceError), anyio.BrokenResourceError)


def test_sides_are_channels_of_trio() -> None:
    send, receive = open_mailbox[int](1)
    assert isinstance(send, trio.abc.SendChannel)
    assert isinstance(receive, trio.abc.ReceiveChannel)


@pytest.mark.parametrize("capacity", [-1, 1.5, "1"])
def test_capacity_is_checked(capacity: float) -> None:
    with pytest.raises(SettingsError, match="capacity"):
        open_mailbox[int](capacity)


async def test_operations_in_a_cancelled_scope_do_nothing() -> None:
    """L16."""
    send, receive = open_mailbox[int](2)
    send.send_nowait(1)
    operations: list[Callable[[], Awaitable[object]]] = [lambda: send.send(2), receive.receive]
    for operation in operations:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await operation()
        assert scope.cancelled_caught
        assert send.statistics().current_buffer_used == 1


@only_on_asyncio
async def test_receiver_that_is_cancelled_after_it_was_woken_loses_no_message() -> None:
    """L16."""
    send, receive = open_mailbox[int](1)
    receiver = asyncio.create_task(receive.receive())
    await wait_all_tasks_blocked()
    send.send_nowait(1)
    send.send_nowait(2)
    receiver.cancel()
    await asyncio.wait([receiver])
    assert [receive.receive_nowait(), receive.receive_nowait()] == [1, 2]


@only_on_asyncio
async def test_message_of_a_cancelled_receiver_goes_to_the_next_one() -> None:
    send, receive = open_mailbox[int](0)
    first, second = asyncio.create_task(receive.receive()), asyncio.create_task(receive.receive())
    await wait_all_tasks_blocked()
    send.send_nowait(1)
    first.cancel()
    assert await second == 1
