"""``rate=`` of steps on one node."""

import threading
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import anyio
import pytest
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from casty_trio import Backoff, ClusteredActorSystem, Rate, Workflow, step
from casty_trio.errors import SettingsError, UsageError, WorkflowPausedError
from casty_trio.settings import WorkflowSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, CrashingSystem, TestSystem, check_workflow
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.limited import DAY, Calls, Service, busiest_window, start_all, statuses, step_report

pytestmark = pytest.mark.anyio


@pytest.fixture
def service(autojump_clock: MockClock, entity_system: TestSystem) -> Service:
    entity_system.serve(Calls, found := Service())
    return found


async def finish(system: TestSystem, ids: Sequence[str]) -> None:
    for each in ids:
        await system.workflow(Calls, each).result()


@pytest.mark.parametrize(("count", "calls"), [(1, 20), (20, 100), pytest.param(1_000, 5_000, marks=pytest.mark.long)])
async def test_attempts_keep_the_rate_and_nearly_reach_it(
    entity_system: TestSystem, service: Service, count: int, calls: int
) -> None:
    """J5."""
    service.options = {"rate": Rate(count, per=1)}
    await finish(entity_system, await start_all(entity_system, 10, calls // 10))
    assert busiest_window(service.times, 1) <= count
    assert service.times[-1] - service.times[0] <= calls / count / 0.95


async def test_short_period_spreads_its_attempts(entity_system: TestSystem, service: Service) -> None:
    service.options = {"rate": Rate(20, per=1)}
    await finish(entity_system, await start_all(entity_system, 1, 40))
    assert busiest_window(service.times, 0.1) <= 6


async def test_steps_get_their_permits_in_the_order_of_their_calls(entity_system: TestSystem, service: Service) -> None:
    """J5."""
    service.options = {"rate": Rate(2, per=1)}
    ids = [each for number in range(12) for each in await start_all(entity_system, 1, prefix=f"{number}-")]
    await finish(entity_system, ids)
    assert service.callers == ids


async def test_wait_is_no_failure_and_no_part_of_the_timeout(entity_system: TestSystem, service: Service) -> None:
    """J5."""
    service.options = {"rate": Rate(1, per=10), "timeout": 1, "attempts": 1}
    await finish(entity_system, await start_all(entity_system, 3))
    report = step_report(entity_system)
    assert (report.attempts["ok"], report.attempts["failed"], report.durations.sum) == (3, 0, 0)
    assert report.waited["rate"] == pytest.approx(10 + 20, rel=0.05)


async def test_repeated_attempts_count(entity_system: TestSystem, service: Service) -> None:
    service.options, service.failures = {"rate": Rate(1, per=10), "backoff": Backoff(0.1, 0.1)}, 2
    await finish(entity_system, await start_all(entity_system, 1))
    assert (len(service.times), busiest_window(service.times, 10)) == (3, 1)


async def test_permits_cost_one_commit_in_some_seconds(entity_system: TestSystem, service: Service) -> None:
    service.options = {"rate": Rate(20, per=1)}
    await finish(entity_system, await start_all(entity_system, 1, 60))
    [limiter] = [each for each in entity_system.report().types if each.name == "casty_trio.Rate"]
    assert 1 <= sum(each.committing.count for each in limiter.methods) <= 2


@long_on_asyncio
@pytest.mark.parametrize("shield", [False, True])
async def test_waiting_step_can_be_cancelled(entity_system: TestSystem, service: Service, shield: bool) -> None:
    """J5: it takes no permit from the next one."""
    service.options = {"rate": Rate(1, per=DAY), "shield": shield}
    ids = await start_all(entity_system, 3)
    await entity_system.workflow(Calls, ids[1]).cancel()
    await entity_system.settle()
    assert await statuses(entity_system, ids) == ["completed", "cancelled", "running"]
    await entity_system.restart_entities()
    await entity_system.advance(60)
    assert (service.callers, step_report(entity_system).waiting) == (ids[:1], {"rate": 1})


async def test_shield_protects_a_waiting_step_that_has_run_before(entity_system: TestSystem, service: Service) -> None:
    service.options, service.failures = {"rate": Rate(1, per=100), "shield": True}, 1
    [workflow_id] = await start_all(entity_system, 1)
    await entity_system.advance(10)
    await entity_system.workflow(Calls, workflow_id).cancel()
    await entity_system.advance(100)
    assert service.callers == [workflow_id] * 2


async def test_waiting_step_is_shown(entity_system: TestSystem, service: Service) -> None:
    service.options = {"rate": Rate(1, per=DAY, name="geocoder")}
    [_, second] = await start_all(entity_system, 2)
    await anyio.sleep(6)
    assert (await entity_system.workflow(Calls, second).info()).waits_for == ("rate geocoder",)
    detail = (await entity_system.inspector.entity("Calls", second)).workflow
    assert detail is not None
    assert [each.status for each in detail.open] == ["waiting"]
    registry, labels = CollectorRegistry(), {"type": "Calls", "step": "call", "limit": "rate"}
    registry.register(entity_system.metrics_collector())
    assert registry.get_sample_value("casty_steps_waiting", {"node": entity_system.node_id, **labels}) == 1


async def test_restarts_do_not_pause_a_workflow_that_only_waits(entity_system: TestSystem, service: Service) -> None:
    """F11, J5."""
    service.options = {"rate": Rate(1, per=600)}
    ids = await start_all(entity_system, 2)
    for _ in range(12):
        await entity_system.restart_entities()
        await entity_system.advance(31)
    assert await statuses(entity_system, ids) == ["completed", "running"]
    await entity_system.advance(300)
    assert service.callers == ids


@long_on_asyncio
async def test_long_period_outlasts_deploys_and_loses_nothing(autojump_clock: MockClock) -> None:
    """J5."""
    store, service = MemoryStore(), Service({"rate": Rate(10, per=timedelta(days=1))})
    for deploy in range(4):
        async with TestSystem(store=store) as system:
            system.serve(Calls, service)
            await start_all(system, 3, prefix=f"{deploy}-")
            assert len(service.times) == min(10, 3 * (deploy + 1))
            started_at = anyio.current_time()
        assert anyio.current_time() - started_at < 1  # the waiting steps do not delay the shutdown


class Mailing(Workflow[None, None]):
    def __init__(self, sent: list[str]) -> None:
        self.sent = sent

    @step(rate=Rate(2, per=600, name="mail"))
    async def greet(self) -> None:
        self.sent.append("greet")

    @step(rate=Rate(2, per=600, name="mail"), limit_per_node=1)
    def remind(self, number: int) -> None:
        self.sent.append("remind")

    async def run(self, _: None) -> None:
        await self.greet()
        await self.remind(1)
        await self.remind(2)


@pytest.mark.parametrize("skip", ["advance", "result"])
async def test_test_system_skips_the_wait_for_a_shared_rate(entity_system: TestSystem, skip: str) -> None:
    entity_system.serve(Mailing, sent := list[str]())
    mailing = entity_system.workflow(Mailing, "a")
    await mailing.start(None)
    await entity_system.advance(599)
    assert sent == ["greet", "remind"]
    await (entity_system.advance(3) if skip == "advance" else mailing.result())
    assert sent == ["greet", "remind", "remind"]


def test_check_workflow_does_not_wait_for_rates() -> None:
    async def scenario(system: CrashingSystem) -> object:
        system.serve(Calls, service := Service({"rate": Rate(1, per=DAY), "limit_per_node": 1}))
        started_at, calls = system.now(), system.workflow(Calls, "a")
        await calls.start(2)
        await calls.result()
        assert (system.now(), service.max_running) == (started_at, 1)
        return None

    check_workflow(scenario, orders=1, cancel=False)


class Blocking(Workflow[None, None]):
    def __init__(self, times: list[float], may_end: threading.Event) -> None:
        self.times, self.may_end = times, may_end

    @step
    def block(self) -> None:
        self.may_end.wait(10)

    @step(rate=Rate(2, per=0.2))
    def call(self, number: int) -> None:
        self.times.append(time.monotonic())

    @step(timeout=10)
    async def release(self) -> None:
        await anyio.sleep(0.7)  # more than three periods
        self.may_end.set()

    async def run(self, _: None) -> None:
        await self.ctx.gather(self.block(), self.release(), *map(self.call, range(5)))


@long_on_asyncio
async def test_steps_that_have_waited_for_a_thread_keep_the_rate() -> None:
    """J5, in real time."""
    async with ClusteredActorSystem("test", store=MemoryStore(), settings=WorkflowSettings(max_threads=1)) as system:
        system.serve(Blocking, times := list[float](), threading.Event())
        await system.workflow(Blocking, "a").start(None)
        await system.workflow(Blocking, "a").result()
    assert len(times) == 5
    assert busiest_window(times, 0.15) <= 2


async def test_serve_refuses_a_second_definition(entity_system: TestSystem) -> None:
    class Newsletter(Mailing):
        @step(rate=Rate(3, per=600, name="mail"))
        async def greet(self) -> None: ...

    with pytest.raises(UsageError, match=r"'mail' is 3 per 600 s for the step Newsletter\.greet, but 2 per 600 s for"):
        entity_system.serve(Newsletter, [])


async def test_second_definition_in_ctx_step_pauses_the_workflow(
    entity_system: TestSystem, service: Service, actor_failures: ActorFailures
) -> None:
    actor_failures.allow(WorkflowPausedError)
    entity_system.serve(Mailing, [])
    service.options = {"rate": Rate(3, per=1, name="mail")}
    with pytest.raises(WorkflowPausedError, match="let both use one Rate object"):
        await finish(entity_system, await start_all(entity_system, 1))


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Rate(0, per=1), "count of a Rate"),
        (lambda: Rate(1, per=timedelta()), "per of a Rate"),
        (lambda: Rate(1, per=float("inf")), "per of a Rate"),
        (lambda: Rate(1, per=1, name=""), "name of a Rate"),
        (lambda: step(rate=20), "rate"),  # type: ignore[call-overload] # the mistake
        (lambda: step(limit_per_node=0), "limit_per_node"),
    ],
)
def test_wrong_value_is_refused(make: Any, text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        make()
