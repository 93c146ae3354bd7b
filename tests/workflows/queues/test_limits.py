"""The limits of a queue, its order, and changes while it runs."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import Entity, Queue, Workflow
from casty_trio.errors import InvalidCallError, SettingsError, UnknownQueueError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.queues.workshop import Finish, Records, Task, Workshop, open_workshop, settle, task_class

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_workflows_over_the_limit_are_queued(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue(limit=2))
    await shop.start("a", "b", "c")
    assert (await shop.statuses("a", "b", "c"), sorted(shop.started)) == (["running", "running", "queued"], ["a", "b"])
    assert (await shop.task("c").info()).waits_for == ("a place in the queue Task",)
    assert [name async for name, _ in node.find(shop.cls, status="queued")] == ["c"]


async def test_next_workflow_starts_without_a_poll(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b", "c")
    await shop.finish("a")
    assert shop.started == ["a", "b"]


async def test_full_key_holds_up_no_other_key(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue(limit=10, limit_per_key=2))
    await shop.start("a1", "a2", "a3", key="a")
    await shop.start("b1", key="b")
    assert sorted(shop.started) == ["a1", "a2", "b1"]


async def test_workflow_keeps_its_place_while_it_is_not_in_memory(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b")
    await node.restart_entities()
    await anyio.sleep(300)
    assert await shop.statuses("a", "b") == ["running", "queued"]
    assert await shop.finish_all() == ["a", "b"]


async def test_classes_share_a_queue_by_its_name(node: TestSystem) -> None:
    shop, other = Workshop(node, Queue(limit=1, name="shared")), task_class(Queue(limit=1, name="shared"), "Other")
    node.serve(other, shop.records)
    await shop.start("a")
    await node.workflow(other, "b").start("b")
    assert await shop.counts() == (1, 1, 0)


async def test_subclass_has_a_queue_of_its_own_unless_it_is_named(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    subclass: Any = type("Subclass", (shop.cls,), {})
    node.serve(subclass, shop.records)
    await shop.start("a")
    await node.workflow(subclass, "b").start("b")
    await settle()
    assert [(each.name, each.running) for each in await node.queues.list()] == [("Subclass", 1), ("Task", 1)]


async def test_result_waits_while_the_workflow_is_queued(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b")
    await shop.task("b").send(Finish())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(shop.finish, "a")
        assert await shop.task("b").result() == "B"


async def test_second_start_of_a_queued_workflow_changes_nothing(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b")
    assert not await shop.task("b").start("other", reuse_id=True)
    assert await shop.finish_all() == ["a", "b"]


async def test_reused_id_waits_in_the_queue_again(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b")
    await shop.finish("a")
    await shop.start("a", reuse_id=True)
    await node.restart_entities()
    assert await shop.statuses("a") == ["queued"]
    await shop.finish("b", "a")
    assert (shop.started, await shop.task("a").result()) == (["a", "b", "a"], "A")


async def test_time_limit_in_run_excludes_the_wait_in_the_queue(node: TestSystem) -> None:
    class Patient(Workflow[None, bool], queue=Queue(limit=1)):
        async def run(self, _: None) -> bool:
            with anyio.move_on_after(90) as scope:
                await anyio.sleep(60)
            return scope.cancelled_caught

    node.serve(Patient)
    for name in "ab":
        await node.workflow(Patient, name).start()
    assert await node.workflow(Patient, "b").result() is False


# --- Order ------------------------------------------------------------------------------------------------------------


async def test_keys_take_turns(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit=1))
    await shop.start("first")
    await shop.start("a1", "a2", "a3", key="a")
    await shop.start("b1", "b2", key="b")
    assert await shop.finish_all() == ["first", "a1", "b1", "a2", "b2", "a3"]


async def test_higher_priority_goes_first_across_keys(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit=1))
    await shop.start("first")
    await shop.start("low", key="a", priority=-1)
    await shop.start("usual", key="b")
    await shop.start("high1", "high2", key="c", priority=5)
    assert await shop.finish_all() == ["first", "high1", "high2", "usual", "low"]


async def test_priority_overtakes_nothing_within_a_key(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit_per_key=1))
    await shop.start("a1", "a2", key="a")
    await shop.start("a3", key="a", priority=9)
    assert await shop.finish_all() == ["a1", "a2", "a3"]


async def test_workflows_without_a_key_go_by_priority(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit=1))
    await shop.start("first", "usual")
    await shop.start("high1", "high2", priority=1)
    assert await shop.finish_all() == ["first", "high1", "high2", "usual"]


@dataclass
class Nothing:
    pass


class Starter(Entity[Nothing]):
    def __init__(self, cls: type[Task]) -> None:
        self.cls = cls

    async def start_all(self, names: list[str]) -> None:
        for name in names:
            self.ctx.tell(self.ctx.workflow(self.cls, name).start, name, key="key")


class Parent(Workflow[list[str], None]):
    def __init__(self, cls: type[Task]) -> None:
        self.cls = cls

    async def run(self, names: list[str]) -> None:
        await self.ctx.gather(*(self.ctx.child(self.cls, name, id=name, key="key") for name in names))


NAMES = [f"task-{number}" for number in range(12)]


async def test_starts_that_one_method_tells_keep_their_order(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit_per_key=1))
    node.serve(Starter, shop.cls)
    await node.entity(Starter, "starter").start_all(NAMES)
    assert await shop.finish_all() == NAMES


async def test_children_keep_their_order(node: TestSystem) -> None:
    """J2"""
    shop = Workshop(node, Queue(limit_per_key=1))
    node.serve(Parent, shop.cls)
    await node.workflow(Parent, "parent").start(NAMES)
    assert await shop.finish_all() == NAMES
    await node.workflow(Parent, "parent").result()


async def test_told_start_of_an_existing_workflow_takes_no_place(node: TestSystem) -> None:
    """J3"""
    shop = Workshop(node, Queue(limit=5))
    node.serve(Starter, shop.cls)
    await node.entity(Starter, "starter").start_all(["a", "a", "a"])
    assert (await shop.counts(), shop.started) == ((0, 1, 0), ["a"])


# --- Delays -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("queue", [None, Queue(limit=1)])
@pytest.mark.parametrize("delay", [60, timedelta(minutes=1)])
async def test_delayed_workflow_runs_after_its_delay(node: TestSystem, queue: Queue | None, delay: Any) -> None:
    shop = Workshop(node, queue)
    await shop.start("a", delay=delay)
    await anyio.sleep(59)
    assert (await shop.task("a").info()).waits_for == ("the end of its delay",)
    await anyio.sleep(3)
    assert shop.started == ["a"]


async def test_delay_may_be_a_point_in_time(node: TestSystem) -> None:
    shop = Workshop(node, None)
    await shop.start("past", delay=datetime(2000, 1, 1, tzinfo=UTC))
    await shop.start("future", delay=(await shop.task("past").info()).started + timedelta(minutes=1))
    assert shop.started == ["past"]
    await anyio.sleep(62)
    assert shop.started == ["past", "future"]


async def test_delayed_workflow_takes_no_place(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit_per_key=1))
    await shop.start("later", key="key", delay=10)
    await shop.start("now", key="key")
    await anyio.sleep(20)
    assert await shop.statuses("later", "now") == ["queued", "running"]


# --- Operation --------------------------------------------------------------------------------------------------------


async def test_paused_queue_accepts_starts_and_admits_nobody(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue())
    await node.queues.pause("Task")
    await shop.start("a")
    assert shop.started == []
    await node.queues.resume("Task")
    assert await shop.finish_all() == ["a"]


async def test_lower_limit_applies_to_the_next_workflows(node: TestSystem) -> None:
    """J1"""
    shop = Workshop(node, Queue(limit=3, limit_per_key=3))
    await shop.start("a1", "a2", key="a")
    await shop.start("b1", key="b")
    await shop.start("a3", key="a")
    await node.queues.set_limits(shop.cls, limit_per_key=1)
    await shop.finish("b1", "a1")
    assert await shop.counts() == (1, 1, 0)
    await shop.finish("a2")
    assert shop.started[-1] == "a3"


async def test_higher_limit_for_keys_admits_the_workflows_of_all_keys(node: TestSystem) -> None:
    shop, count = Workshop(node, Queue(limit_per_key=1)), 105
    for key in map(str, range(count)):
        await shop.start(f"{key}-1", f"{key}-2", key=key)
    await node.queues.set_limits(shop.cls, limit_per_key=None)
    assert await shop.counts() == (0, 2 * count, 0)


async def test_limits_return_to_those_of_the_class(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=2, limit_per_key=2))
    await node.queues.set_limits("Task", limit=1)
    await shop.start("a", "b", key="key")
    info = await shop.info()
    assert (info.limit, info.limit_per_key, info.is_overridden, info.running) == (1, 2, True, 1)
    await node.queues.reset_limits("Task")
    assert await shop.counts() == (0, 2, 0)


async def test_info_has_the_time_of_the_oldest_workflow(node: TestSystem) -> None:
    shop = Workshop(node, Queue(limit=1))
    await shop.start("a", "b")
    await anyio.sleep(100)
    await shop.start("c", priority=1)
    oldest = (await shop.info()).oldest
    assert oldest is not None
    assert abs(oldest - (await shop.task("b").info()).started) < timedelta(seconds=1)


async def test_deploy_raises_the_limit_of_a_queue_that_stands_still(autojump_clock: MockClock) -> None:
    store, records = MemoryStore(), Records()
    async with open_workshop(store, Queue(limit=1), records) as shop:
        await shop.start("a", "b")
    async with open_workshop(store, Queue(limit=2), records):
        await anyio.sleep(30)
    assert records.started == ["a", "b"]


async def test_deploy_keeps_the_limit_of_an_operator(autojump_clock: MockClock) -> None:
    store, records = MemoryStore(), Records()
    async with open_workshop(store, Queue(limit=5), records) as shop:
        await shop.node.queues.set_limits("Task", limit=1)
    async with open_workshop(store, Queue(limit=9), records) as shop:
        await shop.start("a", "b")
    assert records.started == ["a"]


@pytest.mark.parametrize("queue", [None, Queue(limit=1, name="renamed")])
async def test_backlog_runs_after_a_deploy_has_removed_its_queue(autojump_clock: MockClock, queue: Queue | None) -> None:
    store, records = MemoryStore(), Records()
    async with open_workshop(store, Queue(limit=1), records) as shop:
        await shop.start("a", "b", "c")
    async with open_workshop(store, queue, records) as shop:
        assert await shop.finish_all() == ["a", "b", "c"]


# --- Mistakes ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{"limit": 0}, {"limit_per_key": -1}, {"limit": 1.5}, {"limit": True}, {"name": ""}])
async def test_wrong_option_of_a_queue_is_refused(options: Any) -> None:
    with pytest.raises(SettingsError, match=r"(limit|name).* must be"):
        Queue(**options)


async def test_two_definitions_of_one_queue_are_refused(node: TestSystem) -> None:
    Workshop(node, Queue(limit=1, name="shared"))
    with pytest.raises(SettingsError, match=r"Other declares the queue 'shared' with limit=2.* with limit=1"):
        node.serve(task_class(Queue(limit=2, name="shared"), "Other"), Records())


@pytest.mark.parametrize(
    ("queue", "options", "error", "text"),
    [
        (None, {"key": "a"}, InvalidCallError, "need a queue"),
        (None, {"priority": 1}, InvalidCallError, "need a queue"),
        (None, {"countdown": 1}, InvalidCallError, "no option countdown="),
        (Queue(limit_per_key=1), {}, InvalidCallError, "each start needs key="),
        (Queue(), {"key": 17}, SettingsError, "key must be"),
        (Queue(), {"key": "a\0b"}, SettingsError, "without NUL"),
        (Queue(), {"priority": 0.5}, SettingsError, "priority must be"),
        (Queue(), {"delay": -1}, SettingsError, "delay must be"),
        (Queue(), {"delay": datetime(2031, 1, 1)}, SettingsError, "time zone"),  # noqa: DTZ001, RUF100 - the mistake
    ],
)
async def test_wrong_start_is_refused(node: TestSystem, queue: Any, options: Any, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        await Workshop(node, queue).start("a", **options)


async def test_misspelt_queue_is_refused(node: TestSystem) -> None:
    Workshop(node, Queue(limit=1))
    await node.settle()
    with pytest.raises(UnknownQueueError, match=r"no queue 'Tsak'.*known here: Task"):
        await node.queues.pause("Tsak")


async def test_class_without_a_queue_is_refused(node: TestSystem) -> None:
    with pytest.raises(UsageError, match="Task has no queue"):
        await node.queues.info(Workshop(node, None).cls)


async def test_limit_of_zero_names_the_way_to_pause(node: TestSystem) -> None:
    with pytest.raises(SettingsError, match=r"queues\.pause"):
        await node.queues.set_limits(Workshop(node, Queue()).cls, limit=0)
