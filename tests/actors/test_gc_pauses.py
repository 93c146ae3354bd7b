"""The warnings about a blocked node name a full garbage collection, if that was the cause."""

import ctypes
import gc
import signal
import sys
import time
from collections.abc import Callable
from functools import partial

import pytest

from casty_trio import Actor, ClusteredActorSystem
from casty_trio._cluster.membership import split_brain_resolver
from casty_trio.settings import ActorSettings
from tests.actors.test_watchdog import block_loop
from tests.cluster.remote.nodes import until

PAUSE = 2.0

SETTINGS = ActorSettings(blocked_after=1.2)
"""The watchdog warns only once within `PAUSE`. On a busy machine, too, it must not do so before the collection."""


class SlowGarbage:
    """A reference cycle whose collection holds the GIL for some seconds, as that of millions of objects does."""

    __del__ = staticmethod(partial(ctypes.PyDLL(None).usleep, int(PAUSE * 1e6)))

    def __init__(self) -> None:
        self.cycle = self


def collect_slowly() -> None:
    block_loop(0.4)  # the watchdog notices the blocked loop meanwhile
    gc.collect(1)  # so that no collection of the young objects starts by itself
    SlowGarbage()
    gc.collect()
    block_loop(0.1)


def sleep_after_a_short_collection() -> None:
    gc.collect()
    block_loop(PAUSE)


class Worker(Actor):
    def __init__(self, block: Callable[[], None]) -> None:
        self._block = block

    async def work(self) -> None:
        self._block()


@pytest.mark.parametrize("block", [collect_slowly, sleep_after_a_short_collection])
async def test_warnings_name_the_cause_of_a_pause(
    block: Callable[[], None], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split_brain_resolver, "SHORT_PAUSE", 0.5)
    gc.collect()
    gc.freeze()  # with the objects of earlier tests, each full collection would be slow
    async with (
        ClusteredActorSystem("shop") as first,
        ClusteredActorSystem("shop", seed_nodes=[first.address], settings=SETTINGS) as node,
    ):
        await node.wait_for(2)
        worker = await node.start(Worker, block)
        await worker.work()
        await until(lambda: f"{node.self_node.node_id}: this process was blocked" in caplog.text)
        actors = node.report().actors

    own = [line for line in caplog.messages if line.startswith(f"{node.self_node.node_id}: ") and " blocked " in line]
    [*_, of_watchdog] = [line for line in own if "the event loop has been blocked" in line and "Worker-1" in line]
    [*_, of_detector] = [line for line in own if "this process was blocked" in line]
    for line in (of_watchdog, of_detector):
        names_collection = "a full garbage collection took" in line and f"with {actors} running actors" in line
        assert names_collection == ("passivate idle actors" in line) == (block is collect_slowly), line
        assert not (names_collection and "process=True" in line)


async def test_node_removes_its_callback() -> None:
    before = list(gc.callbacks)
    async with ClusteredActorSystem("shop"):
        assert gc.callbacks != before
    assert gc.callbacks == before


async def test_exception_of_a_signal_that_arrives_during_a_collection_is_raised() -> None:
    class SignallingGarbage(SlowGarbage):
        __del__ = staticmethod(partial(ctypes.PyDLL(None)["raise"], signal.SIGUSR1))

    def collect() -> None:
        gc.collect()  # the finalizers of other garbage would ignore the exception
        SignallingGarbage()
        gc.collect()
        time.sleep(0)

    others = list(gc.callbacks)  # Hypothesis has a callback in Python, which would ignore the exception
    gc.callbacks.clear()
    previous = signal.signal(signal.SIGUSR1, lambda number, frame: sys.exit())
    try:
        async with ClusteredActorSystem("shop"):
            with pytest.raises(SystemExit):
                collect()
    finally:
        signal.signal(signal.SIGUSR1, previous)
        gc.callbacks.extend(others)
