"""The warnings about a blocked node name a full garbage collection, if that was the cause."""

import gc
import time
from collections.abc import Callable

import pytest

from casty_trio import Actor, ClusteredActorSystem
from casty_trio._cluster.membership import split_brain_resolver
from tests.cluster.remote.nodes import until


class SlowGarbage:
    """A reference cycle whose collection takes some time, as that of millions of objects does."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.cycle = self

    def __del__(self) -> None:
        time.sleep(self.seconds)


def collect_slowly(seconds: float) -> None:
    gc.collect(1)  # so that no collection of the young objects starts by itself
    SlowGarbage(seconds)
    gc.collect()


def sleep_after_a_short_collection(seconds: float) -> None:
    gc.collect()
    time.sleep(seconds)


class Worker(Actor):
    def __init__(self, block: Callable[[float], None]) -> None:
        self._block = block

    async def work(self, seconds: float) -> None:
        self._block(seconds)


@pytest.mark.parametrize("block", [collect_slowly, sleep_after_a_short_collection])
async def test_warnings_name_the_cause_of_a_pause(
    block: Callable[[float], None], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split_brain_resolver, "SHORT_PAUSE", 0.5)
    gc.collect()
    gc.freeze()  # with the objects of earlier tests, each full collection would be slow
    async with ClusteredActorSystem("shop") as first, ClusteredActorSystem("shop", seed_nodes=[first.address]) as node:
        await node.wait_for(2)
        worker = await node.start(Worker, block)
        await worker.work(2.5)
        await until(lambda: f"{node.self_node.node_id}: this process was blocked" in caplog.text)
        actors = node.report().actors

    own = [line for line in caplog.messages if line.startswith(f"{node.self_node.node_id}: ") and " blocked " in line]
    assert any("the event loop has been blocked" in line for line in own)
    for line in own:
        names_collection = "a full garbage collection took" in line and f"with {actors} running actors" in line
        assert names_collection == ("passivate idle actors" in line) == (block is collect_slowly), line
        assert not (names_collection and "process=True" in line)


async def test_node_removes_its_callback() -> None:
    before = list(gc.callbacks)
    async with ClusteredActorSystem("shop"):
        assert gc.callbacks != before
    assert gc.callbacks == before
