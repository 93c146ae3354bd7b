"""Situations in which job queues tend to fail: delays, cancellations, deploys, downtimes, and clients."""

from dataclasses import dataclass
from datetime import timedelta

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, Queue, Workflow
from casty_trio.stores import MemoryStore
from casty_trio.testing import CrashingSystem, Simulation, TestSystem, check_workflow, simulate
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.queues.workshop import Finish, Records, Workshop, open_workshop, task_class

pytestmark = pytest.mark.anyio

IN_ORDER = Queue(limit_per_key=1)
NAMES = list("abcdef")


@dataclass
class Nothing:
    pass


class Nap(Workflow[float, float], queue=Queue(limit=1)):
    async def run(self, seconds: float) -> float:
        await self.ctx.sleep(seconds)
        return self.ctx.now().timestamp()


# --- Delays -----------------------------------------------------------------------------------------------------------


@long_on_asyncio
async def test_delays_that_end_during_a_downtime_keep_their_order(autojump_clock: MockClock) -> None:
    """J2. A new start does not overtake them either."""
    store, records = MemoryStore(), Records()
    async with open_workshop(store, IN_ORDER, records) as shop:
        for name in reversed(NAMES):
            await shop.start(name, key="key", delay=100 + NAMES.index(name))
    await anyio.sleep(200)
    async with open_workshop(store, IN_ORDER, records) as shop:
        await shop.start("new", key="key")
        await anyio.sleep(3)
        assert await shop.finish_all() == [*NAMES, "new"]


def test_start_that_is_stored_during_a_downtime_goes_between_the_delays() -> None:
    """J2"""

    async def scenario(sim: Simulation) -> None:
        store, records, cls = MemoryStore(), Records(), task_class(IN_ORDER)
        async with ClusteredActorSystem("shop", "old", env=sim.env("old"), store=store) as node:
            node.serve(cls, records)
            for name, delay in ("a", 50), ("c", 150):
                await node.workflow(cls, name).start(name, key="key", delay=delay)
        await anyio.sleep(100)
        async with ClusterClient(system_name="shop", env=sim.env("web"), store=store) as client:
            await client.workflow(cls, "b").start("b", key="key")
        await anyio.sleep(100)
        async with ClusteredActorSystem("shop", "new", env=sim.env("new"), store=store) as node:
            node.serve(cls, records)
            for name in "abc":
                await node.workflow(cls, name).send(Finish())
            for name in "abc":
                await node.workflow(cls, name).result()
        assert records.started == ["a", "b", "c"]

    simulate(scenario, 1)


@long_on_asyncio
async def test_starts_for_the_same_time_keep_their_order(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, IN_ORDER)
    await shop.start(*NAMES, key="key", delay=node.now() + timedelta(seconds=2))
    await anyio.sleep(2)
    assert await shop.finish_all() == NAMES


@long_on_asyncio
async def test_told_starts_with_the_same_delay_keep_their_order(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, IN_ORDER)

    class Planner(Entity[Nothing]):
        async def plan(self) -> None:
            for name in NAMES:
                self.ctx.tell(self.ctx.workflow(shop.cls, name).start, name, key="key", delay=2)

    node.serve(Planner)
    await node.entity(Planner, "one").plan()
    await anyio.sleep(1.9)
    assert shop.started == []
    await anyio.sleep(0.2)
    assert await shop.finish_all() == NAMES


@long_on_asyncio
async def test_delayed_workflow_holds_up_no_later_start_of_its_key(node: TestSystem) -> None:
    shop = Workshop(node, IN_ORDER)
    await shop.start("later", key="key", delay=2, priority=9)
    await shop.start("now", key="key")
    assert (shop.started, await shop.counts()) == (["now"], (0, 1, 0))
    await anyio.sleep(2)
    assert (await shop.task("later").info()).waits_for == ("a place in the queue Task",)


@long_on_asyncio
async def test_age_of_a_queue_counts_from_the_end_of_a_delay(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("later", delay=3)
    await shop.start("running", "oldest")
    oldest = (await shop.info()).oldest
    await anyio.sleep(4)
    assert (await shop.counts(), (await shop.info()).oldest) == ((2, 1, 0), oldest)


@long_on_asyncio
async def test_neither_message_nor_resume_shortens_a_delay(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", delay=3)
    await shop.task("a").send(Finish())
    await shop.task("a").resume()
    assert await shop.statuses("a") == ["queued"]
    assert await shop.task("a").result() == "A"


@long_on_asyncio
async def test_postponed_workflow_runs_only_at_its_new_time(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", delay=2)
    await shop.task("a").cancel()
    await shop.start("a", delay=5, reuse_id=True)
    await anyio.sleep(4)
    assert shop.started == []
    await anyio.sleep(2)
    assert await shop.finish_all() == ["a"]
    assert await shop.counts() == (0, 0, 0)


@long_on_asyncio
@pytest.mark.parametrize(("old", "new"), [(None, Queue(limit=1)), (Queue(limit=1), None)])
async def test_delay_holds_through_a_deploy_that_adds_or_removes_the_queue(
    autojump_clock: MockClock, old: Queue | None, new: Queue | None
) -> None:
    store, records = MemoryStore(), Records()
    async with open_workshop(store, old, records) as shop:
        await shop.start("a", delay=10)
    async with open_workshop(store, new, records) as shop:
        await anyio.sleep(5)
        assert records.started == []
        await anyio.sleep(6)
        assert records.started == ["a"]


# --- Cancellations and changes ----------------------------------------------------------------------------------------


@long_on_asyncio
async def test_cancelling_twice_frees_one_place_and_only_for_a_running_workflow(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue(limit=2))
    await shop.start(*NAMES)
    for name in "ca":
        await shop.task(name).cancel()
        await shop.task(name).cancel(force=True)
    assert (await shop.counts(), shop.started[2:]) == ((2, 2, 0), ["d"])


@long_on_asyncio
async def test_removing_the_limits_starts_the_whole_backlog(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1, limit_per_key=1))
    await shop.start(*NAMES, key="key")
    await node.queues.set_limits(shop.cls, limit=None, limit_per_key=None)
    assert await shop.counts() == (0, len(NAMES), 0)


@long_on_asyncio
async def test_pause_outlasts_a_deploy_whose_lower_limit_applies_to_the_backlog(autojump_clock: MockClock) -> None:
    store, records = MemoryStore(), Records()
    async with open_workshop(store, Queue(limit=5), records) as shop:
        await shop.node.queues.pause("Task")
        await shop.start("a", "b", "c")
    async with open_workshop(store, Queue(limit=1), records) as shop:
        assert await shop.counts() == (3, 0, 0)
        await shop.node.queues.resume("Task")
        assert await shop.counts() == (2, 1, 0)


@long_on_asyncio
async def test_workflow_of_a_removed_class_does_not_block_a_shared_queue(autojump_clock: MockClock) -> None:
    store, records, shared = MemoryStore(), Records(), Queue(limit=1, name="shared")
    async with open_workshop(store, shared, records) as shop:
        shop.node.serve(removed := task_class(shared, "Removed"), records)
        await shop.start("a")
        await shop.node.workflow(removed, "old").start("old")
        await shop.start("b")
    async with open_workshop(store, shared, records) as shop:
        await shop.finish("a")
    assert records.started == ["a", "b"]


# --- Clients and the tools for tests ----------------------------------------------------------------------------------


def test_client_uses_a_queue_whose_class_only_one_node_serves() -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        one, two = (ClusteredActorSystem("shop", name, env=sim.env(name), store=store, insecure=True) for name in "ab")
        async with one, two, ClusterClient([one.self_node.address], "shop", env=sim.env("web")) as client:
            one.serve(task_class(None), Records())
            await one.workflow(task_class(None), "first").start("first")
            two.serve(Nap)
            for name, delay in ("late", 1), ("early", None):
                await client.workflow(Nap, name).start(2.0, delay=delay)
            late, early = [await client.workflow(Nap, name).result() for name in ("late", "early")]
            assert late - early >= 2
            assert [(each.name, each.admitted) for each in await client.queues.list()] == [("Nap", 2)]

    simulate(scenario, 1)


async def test_queue_that_no_node_serves_has_the_limit_of_its_class(entity_system: TestSystem) -> None:
    assert (await entity_system.queues.info(Nap)).limit == 1


async def test_advance_skips_a_year_in_a_queue(entity_system: TestSystem) -> None:
    year = timedelta(days=365).total_seconds()
    entity_system.serve(Nap)
    await entity_system.workflow(Nap, "long").start(year)
    await entity_system.workflow(Nap, "short").start(0.0)
    await entity_system.advance(year + 1)
    assert await entity_system.workflow(Nap, "short").status() == "completed"


@pytest.mark.long
def test_check_workflow_waits_for_delays_and_places() -> None:
    async def scenario(system: CrashingSystem) -> object:
        system.serve(Nap)
        await system.workflow(Nap, "long").start(timedelta(days=10).total_seconds())
        await system.workflow(Nap, "short").start(0.0, delay=timedelta(days=9.9))
        return await system.workflow(Nap, "short").result() - await system.workflow(Nap, "long").result()

    check_workflow(scenario, progress=False)
