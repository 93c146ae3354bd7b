"""Actors of one process: tell and ask, spawning and memory.

python -m tests.tools.bench.programs.local {messages,actors} {plain,async}
"""

import gc
import sys
from collections.abc import Callable
from dataclasses import dataclass

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from tests.helpers.internals import message_counts
from tests.tools.bench.programs.measuring import (
    ASKS,
    CALLERS,
    MANY_ACTORS,
    TELLS,
    WARM_UP,
    Result,
    check,
    print_result,
    resident_kib,
    run,
    timed,
)


@dataclass(frozen=True)
class Add:
    amount: int


@dataclass(frozen=True)
class Get:
    reply_to: ActorRef[int]


Message = Add | Get
Counter = Callable[[], Behavior[Message]]


def plain(total: int = 0) -> Behavior[Message]:
    def receive(ctx: ActorContext[Message], message: Message) -> Behavior[Message]:
        match message:
            case Add(amount):
                return plain(total + amount)
            case Get(reply_to):
                reply_to.tell(total)
                return Behaviors.same()

    return Behaviors.receive(receive)


def coroutine(total: int = 0) -> Behavior[Message]:
    async def receive(ctx: ActorContext[Message], message: Message) -> Behavior[Message]:
        match message:
            case Add(amount):
                return coroutine(total + amount)
            case Get(reply_to):
                reply_to.tell(total)
                return Behaviors.same()

    return Behaviors.receive(receive)


COUNTERS: dict[str, Counter] = {"plain": plain, "async": coroutine}


async def total_of(system: ActorSystem, ref: ActorRef[Message]) -> int:
    total: int = await system.ask(ref, Get, timeout=60.0)
    return total


async def warm_up(system: ActorSystem, counter: Counter) -> None:
    ref = system.spawn(counter())
    for _ in range(WARM_UP):
        ref.tell(Add(1))
        await total_of(system, ref)
    await system.stop(ref)


async def messages(system: ActorSystem, counter: Counter, result: Result) -> None:
    """Measure one sender and one actor: first tells, until all are handled, then asks."""
    ref = system.spawn(counter())
    with timed(result, "tell_per_s", TELLS):
        for _ in range(TELLS):
            ref.tell(Add(1))
        check(await total_of(system, ref), TELLS)
    with timed(result, "ask_per_s", ASKS):
        for _ in range(ASKS):
            await system.ask(ref, Get)
    check(await total_of(system, ref), TELLS)


async def actors(system: ActorSystem, counter: Counter, result: Result) -> None:
    """Measure the start and the memory of many actors, which handle one message each."""
    gc.collect()
    before = resident_kib()
    with timed(result, "spawn_per_s", MANY_ACTORS):
        refs = [system.spawn(counter()) for _ in range(MANY_ACTORS)]
        for ref in refs:
            ref.tell(Add(1))
        for ref in refs[-CALLERS:]:
            check(await total_of(system, ref), 1)
    result["kib_per_actor"] = (resident_kib() - before) / MANY_ACTORS
    check(message_counts(system).queued, 0)


RUNS = {"messages": messages, "actors": actors}


async def main(work: str, kind: str) -> None:
    result: Result = {}
    async with ActorSystem("bench") as system:
        if work != "actors":
            await warm_up(system, COUNTERS[kind])
        await RUNS[work](system, COUNTERS[kind], result)
    print_result(result)


if __name__ == "__main__":
    run(main, sys.argv[1], sys.argv[2])
