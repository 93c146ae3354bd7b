"""L15: a call that ``Task.cancel`` or ``asyncio.timeout`` ends has done nothing, in any turn of the event loop."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Mailbox
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.settings import LinkSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx
from tests.helpers.event_loops import only_on_asyncio
from tests.wire.transport.streams import running_links

pytestmark = [pytest.mark.anyio, only_on_asyncio]

TURNS = 8


async def cancel_after(turns: int, cancel: Callable[[], object]) -> None:
    for _ in range(turns):
        await asyncio.sleep(0)
    cancel()


async def completes(call: Coroutine[Any, Any, object], turns: int) -> bool:
    """Cancel a call after some turns of the event loop. Returns whether it has completed nevertheless."""
    task = asyncio.create_task(call)
    await cancel_after(turns, task.cancel)
    await asyncio.wait([task])
    return not task.cancelled()


def sink(received: list[int], is_open: anyio.Event | None = None) -> Behavior[int]:
    async def receive(ctx: Ctx, number: int) -> None:
        if is_open is not None:
            await is_open.wait()
        received.append(number)

    return Behaviors.receive(receive)


async def full_actor(system: ActorSystem, received: list[int], is_open: anyio.Event) -> ActorRef[int]:
    ref = system.spawn(sink(received, is_open), mailbox=Mailbox(capacity=1))
    await ref.send(0)
    await ref.send(0)
    await wait_all_tasks_blocked()
    return ref


async def test_cancelled_send_to_another_node_sends_nothing() -> None:
    received: list[int] = []
    async with ClusteredActorSystem("shop") as one, ClusteredActorSystem("shop") as other:
        last = anyio.Event()
        ref = one.resolve(other.spawn(sink(received), "sink").address)
        marker = one.resolve(other.spawn(Behaviors.receive(lambda ctx, message: last.set()), "marker").address)
        sent: list[int] = []
        for _ in ("while it connects", "when it is connected"):
            sent += [turns for turns in range(TURNS) if await completes(ref.send(turns), turns)]
            last = anyio.Event()
            marker.tell(0)
            await last.wait()
    assert received == sent


async def test_cancelled_change_of_a_shared_value_changes_nothing() -> None:
    async with ClusteredActorSystem("shop") as system:
        counter = system.data.counter("visits")
        assert sum([await completes(counter.add(), turns) for turns in range(TURNS)]) == counter.value


@pytest.mark.parametrize("turns", range(TURNS))
async def test_send_that_is_cancelled_as_the_mailbox_gets_room_is_sent_only_if_it_returns(turns: int) -> None:
    received, is_open = list[int](), anyio.Event()
    async with ActorSystem() as system:
        ref = await full_actor(system, received, is_open)
        sending = asyncio.create_task(ref.send(1))
        await wait_all_tasks_blocked()
        is_open.set()
        await cancel_after(turns, sending.cancel)
        await wait_all_tasks_blocked()
        assert (1 in received) != sending.cancelled()


@pytest.mark.parametrize("turns", range(TURNS))
async def test_cancellation_of_a_send_that_has_got_room_reaches_the_next_await(turns: int) -> None:
    async def send_and_wait(ref: ActorRef[int]) -> None:
        await ref.send(1)
        await anyio.sleep_forever()

    is_open = anyio.Event()
    async with ActorSystem() as system:
        sending = asyncio.create_task(send_and_wait(await full_actor(system, [], is_open)))
        await wait_all_tasks_blocked()
        is_open.set()
        await cancel_after(turns, sending.cancel)
        await wait_all_tasks_blocked()
        assert (sending.cancelled(), sending.cancelling()) == (True, 1)


@pytest.mark.parametrize("turns", range(-2, TURNS))
async def test_timeout_of_a_send_that_has_got_room_cancels_nothing_after_its_block(turns: int) -> None:
    async def race(expire: Callable[[], object]) -> None:
        await wait_all_tasks_blocked()
        first, second = (is_open.set, expire) if turns >= 0 else (expire, is_open.set)
        first()
        await cancel_after(abs(turns), second)

    received, is_open = list[int](), anyio.Event()
    async with ActorSystem() as system, asyncio.TaskGroup() as group:
        ref, limit = await full_actor(system, received, is_open), asyncio.timeout(None)
        group.create_task(race(lambda: None if is_over else limit.reschedule(0)))
        is_over = False
        is_sent = await ends_in_time(limit, partial(ref.send, 1))
        is_over = True
        await wait_all_tasks_blocked()
        assert (1 in received) == is_sent


async def ends_in_time(limit: asyncio.Timeout, call: Callable[[], Awaitable[object]]) -> bool:
    try:
        async with limit:
            await call()
    except TimeoutError:
        return False
    return True


@pytest.mark.parametrize("turns", range(TURNS))
async def test_send_that_is_cancelled_as_the_connection_gets_room_is_sent_only_if_it_returns(turns: int) -> None:
    async with running_links(LinkSettings(max_frame=1024, max_message=4096, queue=8192)) as (one, other):

        async def fill_and_send() -> None:
            for _ in range(2):
                one.link.write(FrameKind.ACTOR, bytes(4000))
            await one.link.send(FrameKind.ACTOR, b"x" * 4000)

        is_sent = await completes(fill_and_send(), turns)
        await anyio.wait_all_tasks_blocked()
        assert (b"x" * 4000 in other.bodies) == is_sent
