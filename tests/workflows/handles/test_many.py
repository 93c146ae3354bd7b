"""Batches, unique starts, retries, and searches over all workflows."""

from datetime import datetime
from typing import Any

import pytest
from trio.testing import MockClock

from casty_trio import ApplicationError, Entity, Queue, Workflow, step
from casty_trio.errors import (
    AwaitedWorkflowCancelledError,
    InvalidCallError,
    UnknownWorkflowError,
    UsageError,
    WorkflowEndedError,
    WorkflowPausedError,
)
from casty_trio.testing import ActorFailures, TestSystem
from casty_trio.workflows import FoundWorkflows
from tests.helpers.event_loops import long_on_asyncio

pytestmark = pytest.mark.anyio

DAY = 86_400

calls: list[tuple[str, str]] = []
broken: set[str] = set()


class BounceError(ApplicationError):
    pass


class Mail(Workflow[str, str], queue=Queue(limit=1)):
    @step
    async def deliver(self, text: str) -> None:
        calls.append((text, self.ctx.call_id))

    async def run(self, text: str) -> str:
        await self.deliver(text)
        if text in broken:
            raise RuntimeError(text) if text == "bug" else BounceError(text)
        if text == "slow":
            await self.ctx.sleep(DAY)
        return text


class Campaign(Workflow[str, list[bool]]):
    async def run(self, action: str) -> list[bool]:
        if action == "unique":
            return [await self.ctx.workflow(Mail, name).start(name, unique="u", delay=DAY) for name in "ab"]
        if action == "retry":
            return [await self.ctx.workflow(Mail, "1").retry()]
        return [bool(await self.ctx.child(Mail, action, id="1"))]


class Clerk(Entity[list[str]]):
    async def start_twice(self) -> list[bool]:
        return [await self.ctx.workflow(Mail, name).start(name, unique="u", delay=DAY) for name in "ab"]

    async def retry(self) -> None:
        self.ctx.tell(self.ctx.workflow(Mail, "1").retry)


@pytest.fixture
def node(autojump_clock: MockClock, entity_system: TestSystem, actor_failures: ActorFailures) -> TestSystem:
    actor_failures.allow(WorkflowPausedError, RuntimeError)
    calls.clear()
    broken.update(["bounce", "bug"])
    for cls in (Mail, Campaign, Clerk):
        entity_system.serve(cls)
    return entity_system


async def delivered(node: TestSystem) -> list[str]:
    await node.settle()
    return [text for text, _ in calls]


async def ids(found: FoundWorkflows) -> list[str]:
    return [name async for name, _ in found]


async def test_batch_keeps_its_order_and_the_options_of_its_items(node: TestSystem) -> None:
    """J13."""
    assert await node.start_workflows(Mail, []) == []
    await node.start_workflows(Mail, [("3", "a"), ("2", "b"), ("1", "c", {"priority": 2})], priority=1)
    assert await delivered(node) == ["c", "a", "b"]


@long_on_asyncio
@pytest.mark.parametrize(
    ("rest", "problem"),
    [
        ([("2", 2)], "1: .*wrong argument"),
        ([("", "a")], "1: .*not empty"),
        ([("\0", "a")], "1: .*cannot be stored"),
        (["2a"], "1: an item is a tuple"),
        ([("1", "a")], "1: an earlier item"),
        ([("2", "a", {"unique": ""})], "1: unique must be"),
        ([("2", "a", {"prio": 1})], "1: start has no option"),
        ([(name, "x" * 2_000_000) for name in "ab"], "2: .*split it"),
        ([(f"n{n}", "") for n in range(10_000)], "10000: .*split it"),
    ],
)
async def test_batch_with_a_wrong_item_names_it_and_stores_nothing(node: TestSystem, rest: list[Any], problem: str) -> None:
    """J13."""
    with pytest.raises(UsageError, match=f"at index {problem}"):
        await node.start_workflows(Mail, [("1", "fine"), *rest])
    assert await ids(node.find()) == []


async def test_batch_refuses_one_unique_value_for_all_items(node: TestSystem) -> None:
    with pytest.raises(InvalidCallError, match="all items but the first"):
        await node.start_workflows(Mail, [("1", "a"), ("2", "b")], unique="u")


async def test_burst_of_unique_starts_runs_once_and_leaves_no_other_id(node: TestSystem) -> None:
    """J14."""
    assert [await node.workflow(Mail, name).start(name, unique="u", delay=9) for name in "abc"] == [True, False, False]
    await node.advance(10)
    assert await delivered(node) == ["a"]
    with pytest.raises(UnknownWorkflowError):
        await node.workflow(Mail, "b").result()


async def test_workflow_that_has_started_absorbs_no_start(node: TestSystem) -> None:
    """J14."""
    await node.workflow(Mail, "1").start("slow", unique="u")
    await node.settle()
    assert await node.workflow(Mail, "2").start("b", unique="u")


async def test_absorbed_start_returns_false_in_run_and_in_a_method(node: TestSystem) -> None:
    await node.workflow(Campaign, "1").start("unique")
    assert await node.workflow(Campaign, "1").result() == [True, False]
    assert await node.entity(Clerk, "1").start_twice() == [False, False]


@pytest.mark.parametrize("caller", ["handle", "run", "tell"])
async def test_retry_runs_each_step_again_with_a_new_call_id(node: TestSystem, caller: str) -> None:
    """J15."""
    mail = node.workflow(Mail, "1")
    await mail.start("bounce", key="acme")
    with pytest.raises(BounceError):
        await mail.result()
    broken.clear()
    if caller == "handle":
        assert [await mail.retry(), await mail.retry()] == [True, False]
    elif caller == "run":
        await node.workflow(Campaign, "1").start("retry")
        assert await node.workflow(Campaign, "1").result() == [True]
    else:
        await node.entity(Clerk, "1").retry()
    assert (await mail.result(), (await mail.info()).key, await mail.retry()) == ("bounce", "acme", False)
    assert len(calls) == len(set(calls)) == 2


async def test_resume_of_an_ended_workflow_names_retry(node: TestSystem) -> None:
    await node.workflow(Mail, "1").start("bounce")
    await node.settle()
    with pytest.raises(WorkflowEndedError, match=r"retry\(\)"):
        await node.workflow(Mail, "1").resume()


async def test_child_refuses_a_retry(node: TestSystem) -> None:
    """J15."""
    await node.workflow(Campaign, "parent").start("bounce")
    await node.settle()
    with pytest.raises(InvalidCallError, match="retry the parent"):
        await node.workflow(Mail, "1").retry()
    await node.workflow(Campaign, "other").start("retry")
    with pytest.raises(WorkflowPausedError, match="retry the parent"):
        await node.workflow(Campaign, "other").result()
    assert await node.find(Mail).retry() == 0


async def test_retried_parent_starts_its_named_child_anew(node: TestSystem) -> None:
    """J15."""
    parent = node.workflow(Campaign, "parent")
    await parent.start("bounce")
    await node.settle()
    broken.clear()
    assert (await parent.retry(), await parent.result()) == (True, [True])


async def test_search_has_all_types_with_the_newest_first_and_applies_each_filter(node: TestSystem) -> None:
    """J16."""
    await node.start_workflows(Mail, [("17", "bounce", {"key": "acme"}), ("170", "a")])
    await node.advance(5)
    middle = node.now()
    await node.advance(5)
    await node.workflow(Campaign, "0").start("a", delay=DAY)
    searches: list[tuple[dict[str, Any], str]] = [
        ({}, "0 170 17"),
        ({"status": ["failed", "queued"]}, "0 17"),
        ({"type": Campaign}, "0"),
        ({"type": "Mail", "status": "completed"}, "170"),
        ({"queue": "Mail"}, "170 17"),
        ({"key": "acme"}, "17"),
        ({"since": middle}, "0"),
        ({"until": middle}, "170 17"),
        ({"id": "17"}, "17"),
        ({"prefix": "17"}, "170 17"),
    ]
    assert [(filters, " ".join(await ids(node.find(**filters)))) for filters, _ in searches] == searches


@pytest.mark.parametrize("cls", [None, Mail])
async def test_search_continues_at_its_cursor_and_an_action_reaches_all_pages(
    node: TestSystem, cls: type[Mail] | None
) -> None:
    """J16."""
    names = [f"{n:03}" for n in range(250)]
    await node.queues.pause(Mail)
    await node.start_workflows(Mail, [(name, "") for name in names])
    found = node.find(cls)
    first, _ = await anext(found)
    assert [first, *await ids(node.find(cls, after=found.cursor))] == (names if cls else names[::-1])
    assert (await found.cancel(), await node.find(cls, status="cancelled").retry()) == (250, 250)


async def test_actions_change_only_matches_with_a_status_that_fits(node: TestSystem) -> None:
    """J16."""
    await node.start_workflows(Mail, [(text, text) for text in ("bounce", "bug", "fine", "slow")], key="acme")
    await node.settle()
    await node.workflow(Mail, "other").start("a", delay=DAY)
    assert await node.find(status="completed").cancel() == 0
    found = node.find(key="acme")
    assert (await found.resume(), await found.retry(), await found.cancel(force=True)) == (1, 1, 3)


@long_on_asyncio
@pytest.mark.parametrize(
    "filters",
    [
        {"key": None},
        {"key": ""},
        {"status": []},
        {"type": None},
        {"after": "x"},
        {"since": datetime.fromisoformat("2030-01-01")},
    ],
)
async def test_empty_or_wrong_filter_is_refused_instead_of_matching_all(node: TestSystem, filters: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="must be"):
        node.find(**filters)


@pytest.mark.parametrize("served", [Clerk, Campaign, Mail])
async def test_forced_cancellation_ends_workflows_that_no_node_serves(autojump_clock: MockClock, served: Any) -> None:
    """J3, F10."""
    async with TestSystem() as old:
        old.serve(Mail)
        old.serve(Campaign)
        await old.workflow(Campaign, "parent").start("slow")
        await old.settle()
    async with TestSystem(store=old.store) as node:
        node.serve(served)
        await node.advance(1)
        await node.workflow(Campaign, "parent").cancel(force=True)
        await node.advance(2)
        assert [(info.status, info.waits_for) async for _, info in node.find()] == [("cancelled", ())] * 2
        assert (await node.queues.info(Mail)).running == 0
        with pytest.raises(AwaitedWorkflowCancelledError, match="by force"):
            await node.workflow(Mail, "1").result()
