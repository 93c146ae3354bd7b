"""Reentrant calls and streams in the metrics, the inspector, ``top`` and the dashboard."""

import linecache
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import anyio
import pytest

from casty_trio import Actor, Behavior, Behaviors, Call, ServiceKey, reentrant
from casty_trio._actors.metrics.reports import TypeReport
from casty_trio._cli.entity_details import entity_lines
from casty_trio._monitoring.problem_detection import Problem, find_problems
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

HANGS = "await anyio.sleep_forever()"


class Model(Actor):
    @reentrant(limit=2)
    async def embed(self) -> None:
        await anyio.sleep_forever()

    @reentrant(limit=1)
    async def rank(self) -> None:
        await anyio.sleep(0.5)

    @reentrant
    async def tokens(self) -> AsyncIterator[int]:
        yield 1
        await anyio.sleep_forever()


def new_model(entity_id: str = "") -> Behavior[Call[Model]]:
    return Behaviors.of(Model)


async def start_model(system: TestSystem, kind: str = "sharded") -> Model:
    if kind == "sharded":
        system.spawn(Behaviors.sharded(new_model, num_shards=1), "model")
        model = system.proxy(Model, system.entity_ref("model", "small"))
    else:
        behaviors = {
            "plain": new_model(),
            "service": Behaviors.discoverable(new_model(), key=ServiceKey[Call[Model]]("model")),
            "pool": Behaviors.pool(new_model(), size=2),
            "singleton": Behaviors.singleton(new_model()),
        }
        model = system.proxy(Model, system.spawn(behaviors[kind], "model"))
    await model.rank()
    return model


async def hang(system: TestSystem, model: Model) -> None:
    """Let two calls hang, and five wait behind them for ten seconds."""
    for _ in range(7):
        system.tell(model.embed)
    await anyio.sleep(10)


async def open_streams(system: TestSystem, model: Model, stack: AsyncExitStack) -> None:
    for _ in range(5):
        await anext(await stack.enter_async_context(system.stream(model.tokens)))


def report_of(system: TestSystem) -> TypeReport:
    [report] = [each for each in system.report().types if each.name in ("model", "Model")]
    return report


async def problems_of(system: TestSystem) -> list[Problem]:
    return find_problems(await system.inspector.cluster(), await system.inspector.top())


def source_at(place: str) -> str:
    return linecache.getline(__file__, int(place.removeprefix("test_monitoring_of_calls.py:"))).strip()


@pytest.mark.parametrize("kind", ["plain", "service", "pool", "singleton", "sharded"])
async def test_calls_behind_hung_ones_are_queued_and_reported_with_the_line(kind: str) -> None:
    """M6."""
    async with TestSystem() as system:
        await hang(system, await start_model(system, kind))
        report = report_of(system)
        assert (report.reentrant_calls, report.queued, round(report.oldest_queued)) == (2, 5, 10)
        [problem] = await problems_of(system)
        where = "for a worker" if kind == "pool" else "at the limit of embed"
        assert problem.text == f"has 5 calls waiting {where} for up to 10 s, behind a call of embed that has run for 10 s"
        assert (problem.kind, problem.is_severe, source_at(problem.place)) == ("waiting", False, HANGS)


async def test_wait_of_thirty_seconds_is_severe() -> None:
    async with TestSystem() as system:
        await hang(system, await start_model(system, "plain"))
        await anyio.sleep(21)
        assert [each.is_severe for each in await problems_of(system)] == [True]


async def test_ended_calls_leave_nothing_in_the_report() -> None:
    async with TestSystem() as system:
        model = await start_model(system, "plain")
        for _ in range(3):
            system.tell(model.rank)
        await anyio.sleep(2)
        assert (report_of(system).reentrant_calls, report_of(system).queued) == (0, 0)


async def test_busy_method_does_not_hide_the_wait_at_a_hung_one() -> None:
    async with TestSystem() as system:
        model = await start_model(system)
        await hang(system, model)
        for _ in range(9):
            system.tell(model.rank)
        await anyio.sleep(2)
        assert round(report_of(system).oldest_queued) == 12
        top = await system.inspector.top()
        assert [(each.method, round(each.age)) for each in top.waiting[0].waiting] == [("embed", 12), ("rank", 2)]


async def test_call_whose_caller_has_given_up_is_not_queued() -> None:
    async with TestSystem() as system:
        model = await start_model(system)
        system.tell(model.embed)
        system.tell(model.embed)
        with anyio.move_on_after(2):
            await model.embed()
        top = await system.inspector.top()
        assert (report_of(system).queued, top.queued, top.waiting) == (0, (), ())


async def test_long_streams_are_counted_and_are_no_problem() -> None:
    """M6."""
    async with TestSystem() as system, AsyncExitStack() as stack:
        await open_streams(system, await start_model(system), stack)
        await anyio.sleep(35)
        report = report_of(system)
        assert (report.reentrant_calls, report.queued, report.oldest_handler, await problems_of(system)) == (5, 0, 0, [])


async def test_line_of_a_stream_is_inside_its_generator() -> None:
    async with TestSystem() as system:
        model = await start_model(system)
        async with system.stream(model.tokens) as unread, system.stream(model.tokens) as read:
            await anext(unread)
            await anext(read)
            with anyio.move_on_after(1):
                await anext(read)
            activity = (await system.inspector.entity("model", "small")).activity
    assert activity is not None
    assert [source_at(each.place) for each in activity.oldest_calls] == ["yield 1", HANGS]


async def test_inspect_lists_hung_calls_before_older_streams() -> None:
    async with TestSystem() as system, AsyncExitStack() as stack:
        model = await start_model(system)
        await open_streams(system, model, stack)
        await anyio.sleep(1)
        await hang(system, model)
        lines = [" ".join(line.split()) for line in entity_lines(await system.inspector.entity("model", "small"))]
    assert "running 7 reentrant calls" in lines
    assert any(line.startswith("waiting 5 calls waiting at the limit of embed") for line in lines)
    rows = lines[lines.index("RUNNING AGE WAITS AT") + 1 :]
    assert [row.split()[0] for row in rows] == ["embed"] * 2 + ["tokens"] * 3


@pytest.mark.parametrize(("kind", "page"), [("sharded", "entity?type=model&id=small"), ("singleton", "actors")])
async def test_dashboard_lists_the_running_calls(kind: str, page: str) -> None:
    async with TestSystem() as system, browser(system) as http:
        await hang(system, await start_model(system, kind))
        assert "5 calls waiting at the limit of embed" in words(await http.get(""))
        assert "embed test_monitoring_of_calls.py:" in words(await http.get(page))


async def test_age_at_a_pool_leaves_out_calls_whose_callers_have_given_up() -> None:
    async with TestSystem() as system:
        model = await start_model(system, "pool")
        system.tell(model.embed)
        system.tell(model.embed)
        with anyio.move_on_after(60):
            await system.proxy(Model, model.ref, call_timeout=99).rank()
        system.tell(model.rank)
        await anyio.sleep(2)
        [problem] = await problems_of(system)
    assert "1 call waiting for a worker for up to 2 s" in problem.text


async def test_limit_is_not_blamed_while_an_ordinary_method_keeps_calls_from_starting() -> None:
    class Blocked(Model):
        async def block(self) -> None:
            await anyio.sleep(20)

    async with TestSystem() as system:
        model = await system.start(Blocked, name="model")
        for method in (model.rank, model.rank, model.block):
            system.tell(method)
        await anyio.sleep(10)
        assert [problem.kind for problem in await problems_of(system)] == ["stuck"]
