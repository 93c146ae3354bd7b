"""`ActorSystem.report`: calls by outcome, their times, and the gauges that show incidents."""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import anyio
import pytest

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors, ClusterClient, Mailbox
from casty_trio._actors.metrics.reports import Histogram, MethodReport
from casty_trio._stores.records import StateClaim, StateCommit, StoredState
from casty_trio.cluster import NodeReport
from casty_trio.errors import ActorFailedError, AskTimeoutError
from casty_trio.settings import ActorSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.durable.entities.notebooks import Desk, Notebook, PageFullError, Script
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.store_reports import store_report
from tests.web.dashboard.program import Note

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


def method(report: NodeReport, type_name: str, name: str) -> MethodReport:
    return next(each for each in report.type(type_name).methods if each.name == name)


def counted(counts: dict[str, int]) -> dict[str, int]:
    return {outcome: count for outcome, count in counts.items() if count}


def sleeper() -> Behavior[float]:
    return Behaviors.receive(lambda ctx, seconds: anyio.sleep(seconds))


async def refuse(self: Notebook) -> None:
    raise PageFullError


async def fail(self: Notebook) -> None:
    raise ValueError("a bug")


async def hang(self: Notebook) -> None:
    await anyio.sleep(7)


class GatedStore(MemoryStore):
    """A store whose commits and claims take ``delay`` seconds."""

    delay = 0.0

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        await anyio.sleep(self.delay)
        return await super().commit(commits)

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        await anyio.sleep(self.delay)
        return await super().claim(claims)


# --- Calls ------------------------------------------------------------------------------------------------------------


async def test_calls_and_asks_are_counted_by_outcome() -> None:
    async with TestSystem() as system:
        desk = Desk(system, system.store)
        for script in (hang, refuse, refuse, fail):
            with suppress(PageFullError, ActorFailedError, AskTimeoutError):
                await system.entity(Notebook, "ann", call_timeout=5).run(desk.add(script))
        await desk.bob.write("a")
        report = system.report()
    assert counted(method(report, "Notebook", "run").calls) == {"ok": 1, "application_error": 2, "failed": 1}
    assert counted(report.asks) == {"ok": 1, "timeout": 1, "application_error": 2, "failed": 1}
    assert (report.type("Notebook").failures, report.type("Notebook").running) == (1, 2)


async def test_cancelled_ask_is_no_timeout() -> None:
    async with ActorSystem() as system:
        with anyio.move_on_after(1):
            await system.ask(system.spawn(Behaviors.ignore()), lambda reply_to: reply_to)
        assert counted(system.report().asks) == {"cancelled": 1}


async def test_time_of_a_call_is_divided_into_waiting_handling_and_committing() -> None:
    async def write_slowly(self: Notebook) -> None:
        await anyio.sleep(1)
        self.state.lines.append("a")

    store = GatedStore()
    async with TestSystem(store=store) as system:
        desk = Desk(system, store)
        await desk.ann.read()
        store.delay = 0.25
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(desk.run, write_slowly)
            tasks.start_soon(desk.run, write_slowly)
        calls = method(system.report(), "Notebook", "run")
    assert (calls.waiting.count, calls.handling.count, calls.committing.count) == (2, 2, 2)
    assert (calls.waiting.sum, calls.handling.sum, calls.committing.sum) == pytest.approx((1.25, 2.0, 0.5))


@long_on_asyncio
async def test_stored_timer_is_one_call_of_its_method() -> None:
    async def write_later(self: Notebook) -> None:
        self.ctx.schedule("later", 60, self.write, "a")

    async with TestSystem() as system:
        await Desk(system, system.store).run(write_later)
        await anyio.sleep(61)
        methods = system.report().type("Notebook").methods
    assert {each.name: counted(each.calls) for each in methods} == {"read": {}, "run": {"ok": 1}, "write": {"ok": 1}}


async def test_all_tells_of_a_batch_are_counted_by_class_and_outcome() -> None:
    def handle(ctx: ActorContext[object], message: object) -> Behavior[object]:
        if isinstance(message, float):
            raise ValueError("a bug")
        return {int: Behaviors.same(), str: Behaviors.unhandled(), bytes: Behaviors.receive(handle)}[type(message)]

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(handle), "mixed")
        for message in [1, "a", b"b"] * 100 + [0.5]:
            ref.tell(message)
        await system.wait_stopped(ref)
        calls = {each.name: counted(each.calls) for each in system.report().type("mixed").methods}
    assert calls == {"int": {"ok": 100}, "str": {"refused": 100}, "bytes": {"ok": 100}, "float": {"failed": 1}}


async def test_task_handles_a_message_until_it_receives_again() -> None:
    async def work(ctx: ActorContext[float], mailbox: Any) -> None:
        async for seconds in mailbox:
            await anyio.sleep(seconds)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.task(work), "worker")
        ref.tell(2.0)
        ref.tell(3.0)
        await anyio.sleep(10)
        calls = method(system.report(), "worker", "float")
    assert (calls.calls["ok"], calls.waiting.sum, calls.handling.sum) == pytest.approx((2, 2.0, 5.0))


async def test_children_and_dead_letters_count_for_the_top_level_actor() -> None:
    def parent(ctx: ActorContext[object]) -> Behavior[object]:
        ctx.spawn(Behaviors.stopped(), "gone").tell("lost")
        ctx.spawn(sleeper(), "child")
        return Behaviors.ignore()

    async with ActorSystem() as system:
        system.spawn(Behaviors.setup(parent), "team")
        system.dead_letters.tell("lost")
        await anyio.sleep(1)
        report = system.report()
    assert [(each.name, each.running, each.dead_letters) for each in report.types] == [("team", 2, 1)]
    assert (report.actors, report.dead_letters) == (2, 2)


# --- Incidents --------------------------------------------------------------------------------------------------------


async def test_hanging_method_is_visible_without_a_message_behind_it() -> None:
    async with TestSystem() as system:
        desk = Desk(system, system.store)
        with suppress(AskTimeoutError):
            await system.entity(Notebook, "ann", call_timeout=5).run(desk.add(hang))
        notebooks = system.report().type("Notebook")
        assert (notebooks.oldest_handler, notebooks.queued) == pytest.approx((5, 0))
        await anyio.sleep(5)
        assert system.report().type("Notebook").oldest_handler == 0


@pytest.mark.parametrize("mailbox", [None, Mailbox(100)])
async def test_age_of_the_oldest_message_follows_the_queue(mailbox: Mailbox | None) -> None:
    async with ActorSystem() as system:
        ref, seen = system.spawn(sleeper(), "slow", mailbox=mailbox), []
        for _ in range(3):  # at 0, 3 and 6 s
            ref.tell(10.0)
            await anyio.sleep(3)
        for _ in range(3):  # at 9, 19 and 29 s
            slow = system.report().type("slow")
            seen.append((slow.queued, round(slow.oldest_queued, 3)))
            await anyio.sleep(10)
    assert seen == [(2, 6), (1, 13), (0, 0)]


async def test_dropped_messages_are_not_the_oldest() -> None:
    async with ActorSystem() as system:
        ref = system.spawn(sleeper(), "slow", mailbox=Mailbox(2, overflow="drop_oldest"))
        for _ in range(10):
            ref.tell(100.0)
            await anyio.sleep(1)
        assert system.report().type("slow").oldest_queued == pytest.approx(2)


@long_on_asyncio
async def test_age_of_a_flood_of_stored_tells_grows_beyond_one_read() -> None:
    async def work(self: Notebook) -> None:
        await anyio.sleep(1)

    async def flood(self: Notebook) -> None:
        for _ in range(250):
            self.ctx.tell(self.ctx.entity(Notebook, "ann").run, script)

    async with TestSystem() as system:
        desk = Desk(system, system.store)
        await desk.ann.read()
        script = desk.add(work)
        await desk.bob.run(desk.add(flood))
        await anyio.sleep(110.5)
        notebooks = system.report().type("Notebook")
    assert (notebooks.oldest_queued, notebooks.oldest_handler) == pytest.approx((110.5, 0.5))


async def test_new_system_counts_the_messages_that_a_previous_one_has_set_aside() -> None:
    store = MemoryStore()
    async with TestSystem(store=store) as previous:
        previous.serve(Note)
        await previous.entity(Note, "ann").invite("bob")
        await previous.settle()
    async with ActorSystem("test", store=store) as system:
        await anyio.sleep(6)
        assert store_report(system).set_aside == 1


async def test_stalled_store_is_visible() -> None:
    store = GatedStore()
    async with TestSystem(store=store) as system, anyio.create_task_group() as tasks:
        desk = Desk(system, store)
        await desk.ann.read()
        store.delay = 4.0
        tasks.start_soon(desk.ann.write, "a")
        await anyio.sleep(1)
        tasks.start_soon(desk.bob.read)
        await anyio.sleep(2)
        stalled = system.report().store
        await anyio.sleep(10)
        recovered = system.report().store
    assert stalled is not None
    assert (stalled.available, stalled.unstored, stalled.loading) == (False, 1, 1)
    assert (stalled.oldest_unstored, stalled.oldest_loading) == pytest.approx((3, 2))
    assert recovered is not None
    assert (recovered.available, recovered.oldest_unstored, recovered.oldest_loading, recovered.stored) == (True, 0, 0, 1)


async def test_blocked_event_loop_is_reported_afterwards() -> None:
    async with ActorSystem(settings=ActorSettings(blocked_after=0.04)) as system:
        time.sleep(0.1)  # noqa: ASYNC251 - the incident
        await anyio.to_thread.run_sync(time.sleep, 0.03)
        assert system.report().loop_lateness >= 0.08


# --- Clusters ---------------------------------------------------------------------------------------------------------


def test_nodes_report_their_cluster_and_its_moves() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "a", store=MemoryStore(), on_start=lambda node: node.serve(Notebook, [])) as nodes:
            await nodes.form("a")
            for owner in ("ann", "bob", "cy", "dee"):
                await nodes.systems["a"].entity(Notebook, owner).write("a")
            nodes.start("b")
            await anyio.sleep(30)
            a, b = (nodes.systems[name].report() for name in "ab")
            assert a.cluster_id == b.cluster_id != ""
            assert [(each.node_id, each.status, each.reachable) for each in b.members] == [
                ("a", "up", True),
                ("b", "up", True),
            ]
            assert [(each.type("Notebook").shards, each.type("Notebook").moves) for each in (a, b)] == [(1, 1), (1, 0)]

    run(scenario)


def test_each_ask_of_a_client_is_counted_on_one_node() -> None:
    async def scenario(sim: Simulation) -> None:
        scripts: list[Script] = [refuse, fail, hang]
        async with cluster(sim, "a", "b", store=MemoryStore(), on_start=lambda node: node.serve(Notebook, scripts)) as nodes:
            await nodes.form("a", "b")
            async with ClusterClient([("a", PORT)], NAME, env=sim.env("client")) as client:
                for owner in ("ann", "bob", "cy", "dee"):
                    notebook = client.entity(Notebook, owner, call_timeout=5)
                    await notebook.read()
                    for script in range(3):
                        with suppress(PageFullError, ActorFailedError, AskTimeoutError):
                            await notebook.run(script)
                await anyio.sleep(1)
            a, b = (nodes.systems[name].report().asks for name in "ab")
            total = counted({outcome: a[outcome] + b[outcome] for outcome in a})
            assert total == {"ok": 4, "application_error": 4, "failed": 4, "timeout": 4}

    run(scenario)


# --- Histograms -------------------------------------------------------------------------------------------------------


def test_difference_of_histograms_has_the_durations_in_between() -> None:
    earlier, added = Histogram((5,) + (0,) * 16, 0.0), Histogram((0,) * 12 + (4, 0, 0, 0, 0), 8.0)
    assert earlier + added - earlier == added
    assert (added.quantile(0.5), added.mean, Histogram().quantile(0.5)) == (1.75, 2.0, None)


def test_histogram_of_a_restarted_node_starts_again() -> None:
    before, after = Histogram((5,) + (0,) * 16, 0.0), Histogram((1,) + (0,) * 16, 0.0)
    assert after - before == after
