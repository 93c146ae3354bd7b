"""Runs a pattern on each framework, checks its result, and returns its rate.

With ``yields``, each handler first lets the others run: a task awaits a checkpoint, and a thread yields to the scheduler.
"""

import importlib
import math
import os
import threading
import time
from queue import SimpleQueue
from typing import Any

import trio

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors
from tests.tools.bench.programs.measuring import check
from tests.tools.bench.programs.savina.patterns import Pattern, Spawn, Tell


async def measure_tasks(pattern: Pattern, size: int, spawn: Spawn) -> float:
    numbers: list[int] = []
    reported = trio.Event()

    def report(number: int) -> None:
        numbers.append(number)
        reported.set()

    start = time.perf_counter()
    reports, expected = pattern(spawn, report, size)
    while len(numbers) < reports:
        reported = trio.Event()
        await reported.wait()
    check(sum(numbers), expected)
    return size / (time.perf_counter() - start)


async def on_casty_trio(pattern: Pattern, size: int, *, yields: bool) -> float:
    system = ActorSystem("bench")

    def spawn(handle: Tell, *, once: bool = False) -> Tell:
        def plain(ctx: ActorContext[object], message: object) -> Behavior[object]:
            handle(message)
            return Behaviors.stopped() if once else Behaviors.same()

        async def waiting(ctx: ActorContext[object], message: object) -> Behavior[object]:
            await trio.lowlevel.checkpoint()
            return plain(ctx, message)

        behavior: Behavior[object] = Behaviors.receive(waiting) if yields else Behaviors.receive(plain)
        return system.spawn(behavior).tell

    async with system:
        return await measure_tasks(pattern, size, spawn)


async def on_trio(pattern: Pattern, size: int, *, yields: bool) -> float:
    """An actor is a task with a memory channel. It has no supervision, dead letters or metrics."""
    async with trio.open_nursery() as nursery:

        def spawn(handle: Tell, *, once: bool = False) -> Tell:
            sender, receiver = trio.open_memory_channel[object](math.inf)

            async def actor() -> None:
                async for message in receiver:
                    if yields:
                        await trio.lowlevel.checkpoint()
                    handle(message)
                    if once:
                        return

            nursery.start_soon(actor)
            return sender.send_nowait

        rate = await measure_tasks(pattern, size, spawn)
        nursery.cancel_scope.cancel()
    return rate


async def on_pykka(pattern: Pattern, size: int, *, yields: bool) -> float:
    """An actor is a thread. This blocks the event loop, which has nothing else to do."""
    pykka: Any = importlib.import_module("pykka")  # the other frameworks run without it

    class Actor(pykka.ThreadingActor):  # type: ignore[misc] # the base class is Any
        def __init__(self, handle: Tell, *, once: bool) -> None:
            super().__init__()
            self.handle, self.once = handle, once

        def on_receive(self, message: object) -> None:
            if yields:
                os.sched_yield()
            self.handle(message)
            if self.once:
                self.stop()

    def spawn(handle: Tell, *, once: bool = False) -> Tell:
        tell: Tell = Actor.start(handle, once=once).tell
        return tell

    numbers = SimpleQueue[int]()
    try:
        start = time.perf_counter()
        reports, expected = pattern(spawn, numbers.put, size)
        check(sum(numbers.get() for _ in range(reports)), expected)
        return size / (time.perf_counter() - start)
    finally:
        pykka.ActorRegistry.stop_all(block=False)  # the reply of an actor that stops by itself may never come
        for thread in threading.enumerate():
            if thread.name.startswith(Actor.__name__):
                thread.join()


FRAMEWORKS = {"casty_trio": on_casty_trio, "trio": on_trio, "pykka": on_pykka}
