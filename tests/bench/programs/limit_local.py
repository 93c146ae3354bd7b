"""The limit of local actors: a task of Trio and a memory channel for each counter, without a framework.

python -m tests.bench.programs.limit_local {messages,actors,stoppable}

A stoppable counter also has a cancel scope, without which a task cannot be cancelled alone.
"""

from __future__ import annotations

import gc
import math
import sys
from dataclasses import dataclass

import trio

from tests.bench.programs.bare_trio import BATCH, PendingReply
from tests.bench.programs.measuring import (
    ASKS,
    CALLERS,
    MANY_ACTORS,
    TELLS,
    Result,
    check,
    print_result,
    resident_kib,
    timed,
)


@dataclass(frozen=True)
class Add:
    amount: int


@dataclass(frozen=True)
class Get:
    reply_to: PendingReply


Sender = trio.MemorySendChannel[Add | Get]
Receiver = trio.MemoryReceiveChannel[Add | Get]


async def count(mailbox: Receiver) -> None:
    total = 0
    while True:
        message = await mailbox.receive()
        for left in reversed(range(BATCH)):
            if isinstance(message, Add):
                total += message.amount
            else:
                message.reply_to.set(total)
            try:
                message = mailbox.receive_nowait() if left else message
            except trio.WouldBlock:
                break


async def count_stoppable(mailbox: Receiver) -> None:
    with trio.CancelScope():
        await count(mailbox)


def start_counter(nursery: trio.Nursery, *, is_stoppable: bool = False) -> Sender:
    sender, receiver = trio.open_memory_channel[Add | Get](math.inf)
    nursery.start_soon(count_stoppable if is_stoppable else count, receiver)
    return sender


async def total_of(counter: Sender) -> int:
    reply = PendingReply()
    counter.send_nowait(Get(reply))
    return await reply.wait()


async def messages(nursery: trio.Nursery, result: Result) -> None:
    counter = start_counter(nursery)
    with timed(result, "tell_per_s", TELLS):
        for _ in range(TELLS):
            counter.send_nowait(Add(1))
        check(await total_of(counter), TELLS)
    with timed(result, "ask_per_s", ASKS):
        for _ in range(ASKS):
            await total_of(counter)


async def actors(nursery: trio.Nursery, result: Result, *, is_stoppable: bool) -> None:
    gc.collect()
    before = resident_kib()
    with timed(result, "spawn_per_s", MANY_ACTORS):
        counters = [start_counter(nursery, is_stoppable=is_stoppable) for _ in range(MANY_ACTORS)]
        for counter in counters:
            counter.send_nowait(Add(1))
        for counter in counters[-CALLERS:]:
            check(await total_of(counter), 1)
    result["kib_per_actor"] = (resident_kib() - before) / MANY_ACTORS


async def main(work: str) -> None:
    result: Result = {}
    async with trio.open_nursery() as nursery:
        if work == "messages":
            await messages(nursery, result)
        else:
            await actors(nursery, result, is_stoppable=work == "stoppable")
        nursery.cancel_scope.cancel()
    print_result(result)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
