"""A method is a transaction (E1), and an entity runs one method at a time."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem
from casty_trio.errors import ActorFailedError, AskError, AskTimeoutError, CircularAskError, HandlerTimeoutError
from casty_trio.events import DeadLetter
from casty_trio.stores import MemoryStore, PostgresStore
from casty_trio.testing import TestProbe, TestSystem, wait_all_tasks_blocked
from tests.actors.supervised_actors import collect_events
from tests.durable.engine.accounts import FaultyStore
from tests.durable.entities.notebooks import TIME_LIMIT, Desk, Notebook, PageFullError, Written, open_desk
from tests.helpers.event_loops import only_on_asyncio
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio

virtual = pytest.mark.usefixtures("autojump_clock")

EVERYTHING = {"state": ["first", "state", "timer"], "events": ["event"], "tells": ["tell"], "sent": ["plain"]}
NOTHING = {"state": ["first"], "events": [], "tells": [], "sent": []}


async def do_everything(self: Notebook, ref: ActorRef[str]) -> None:
    self.state.lines.append("state")
    self.ctx.emit(Written("event"))
    await anyio.sleep(0.01)
    self.ctx.tell(self._other("bob").write, "tell")
    self.ctx.schedule("timer", 0.01, self.write, "timer")
    ref.tell("plain")


async def do_everything_in_a_task(self: Notebook, ref: ActorRef[str]) -> None:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(do_everything, self, ref)


async def effects(desk: Desk[TestSystem], probe: TestProbe[str]) -> dict[str, list[str]]:
    await desk.node.advance(60)
    assert await desk.ann.read() == await desk.stored_lines()
    found = {"state": await desk.ann.read(), "events": await desk.stored_events(), "tells": await desk.bob.read()}
    return {**found, "sent": list(probe.received)}


Work = Callable[[Notebook, ActorRef[str]], Awaitable[None]]
in_any_task = pytest.mark.parametrize("work", [do_everything, do_everything_in_a_task])


@virtual
@in_any_task
async def test_method_that_returns_has_all_its_effects(work: Work) -> None:
    """E1."""
    async with open_desk() as desk:
        probe = TestProbe[str](desk.node)
        await desk.ann.write("first")
        await desk.run(lambda self: work(self, probe.ref))
        assert await effects(desk, probe) == EVERYTHING


async def refuse(self: Notebook) -> None:
    raise PageFullError


async def fail(self: Notebook) -> None:
    raise ValueError("a bug")


async def hang(self: Notebook) -> None:
    await anyio.sleep_forever()


async def return_a_function(self: Notebook) -> object:
    return print


async def spoil_the_state(self: Notebook) -> None:
    lines: list[Any] = self.state.lines
    lines.append(5)


@virtual
@in_any_task
@pytest.mark.parametrize("end", [refuse, fail, hang, return_a_function, spoil_the_state])
async def test_method_that_does_not_succeed_has_no_effect(work: Work, end: Callable[[Notebook], Awaitable[object]]) -> None:
    """E1: also the state in memory is the earlier one, so the next method does not store the change."""

    async def script(self: Notebook) -> object:
        await work(self, probe.ref)
        return await end(self)

    async with open_desk() as desk:
        probe = TestProbe[str](desk.node)
        await desk.ann.write("first")
        with pytest.raises(PageFullError if end is refuse else ActorFailedError):
            await desk.run(script)
        assert await effects(desk, probe) == NOTHING


@virtual
async def test_method_that_is_cancelled_with_its_node_has_no_effect() -> None:
    """E1."""
    store, sent = MemoryStore(), list[str]()

    async def script(self: Notebook) -> None:
        await do_everything(self, probe.ref)
        scope.cancel()
        try:
            await anyio.sleep_forever()
        finally:
            sent.extend(probe.received)

    with anyio.CancelScope() as scope:
        async with open_desk(store) as desk:
            probe = TestProbe[str](desk.node)
            await desk.ann.write("first")
            await desk.run(script)
    async with open_desk(store) as desk:
        assert await effects(desk, probe) == NOTHING
    assert sent == []


@virtual
async def test_result_and_sends_wait_for_the_commit() -> None:
    """E1."""
    store, results = FaultyStore(), list[None]()

    async def call() -> None:
        results.append(await desk.run(lambda self: do_everything(self, probe.ref)))

    async with open_desk(store) as desk, anyio.create_task_group() as tasks:
        probe = TestProbe[str](desk.node)
        await desk.ann.write("first")
        store.open_gate, commits = anyio.Event(), store.commits
        tasks.start_soon(call)
        await anyio.sleep(1)
        assert (results, probe.received, await desk.bob.read()) == ([], (), [])
        store.open_gate.set()
        await wait_all_tasks_blocked()
        assert (results, await desk.stored_lines(), await desk.stored_events()) == ([None], ["first", "state"], ["event"])
        assert store.commits <= commits + 2  # the second one is Bob's


@virtual
async def test_method_starts_when_the_earlier_changes_are_stored() -> None:
    """E1."""
    store, seen = FaultyStore(), list[list[str]]()

    async def look(self: Notebook) -> None:
        seen.append(await desk.stored_lines())

    async with open_desk(store) as desk:
        await desk.ann.read()
        store.open_gate = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(desk.ann.write, "first")
            await wait_all_tasks_blocked()
            tasks.start_soon(desk.run, look)
            await anyio.sleep(1)
            store.open_gate.set()
    assert seen == [["first"]]


@virtual
async def test_entity_runs_one_method_at_a_time_and_others_do_not_wait() -> None:
    """E1."""
    periods: list[tuple[str, float]] = []

    async def slow(self: Notebook) -> None:
        await anyio.sleep(2)
        periods.append((self.ctx.id, round(anyio.current_time() - start)))

    async with open_desk() as desk:
        await desk.ann.read()
        start = anyio.current_time()
        async with anyio.create_task_group() as tasks:
            for notebook in (desk.ann, desk.ann, desk.ann, desk.bob):
                tasks.start_soon(notebook.run, desk.add(slow))
    assert sorted(periods) == [("ann", 2), ("ann", 4), ("ann", 6), ("bob", 2)]


async def write_slowly(self: Notebook) -> None:
    await anyio.sleep(2)
    self.state.lines.append("slow")


@virtual
async def test_method_continues_if_its_caller_is_cancelled() -> None:
    async with open_desk() as desk:
        await desk.ann.read()
        with anyio.move_on_after(1):
            await desk.run(write_slowly)
        assert await desk.ann.read() == ["slow"]


@virtual
async def test_method_continues_after_the_timeout_of_its_caller() -> None:
    async with open_desk() as desk:
        await desk.ann.read()
        with pytest.raises(AskTimeoutError):
            await desk.node.entity(Notebook, "ann", call_timeout=1).run(desk.add(write_slowly))
        assert await desk.ann.read() == ["slow"]


@virtual
async def test_nested_call_does_not_end_at_the_timeout_of_the_first_caller() -> None:
    async def script(self: Notebook) -> None:
        await self._other("bob").run(desk.add(write_slowly))
        self.state.lines.append("done")

    async with open_desk() as desk:
        await desk.ann.read()
        with pytest.raises(AskTimeoutError):
            await desk.node.entity(Notebook, "ann", call_timeout=1).run(desk.add(script))
        assert await desk.ann.read() == ["done"]


@virtual
async def test_method_is_cancelled_at_the_time_limit_of_its_type() -> None:
    async with open_desk() as desk:
        await desk.ann.read()
        start = anyio.current_time()
        with pytest.raises(ActorFailedError, match=r"Notebook\.run took more than 8 s.*raise timeout=") as caught:
            await desk.run(hang)
        assert anyio.current_time() - start == pytest.approx(TIME_LIMIT, abs=0.1)
        assert isinstance(caught.value.__cause__, HandlerTimeoutError)


@virtual
async def test_awaited_call_stays_if_the_method_raises_afterwards() -> None:
    async def script(self: Notebook) -> None:
        await self._other("bob").write("immediately")
        raise PageFullError

    async with open_desk() as desk:
        with pytest.raises(PageFullError):
            await desk.run(script)
        assert await desk.bob.read() == ["immediately"]


@virtual
async def test_awaited_send_and_its_dead_letter_leave_immediately() -> None:
    async def script(self: Notebook) -> None:
        await probe.ref.send("one")
        await probe.expect("one")
        await stopped.send("two")
        raise PageFullError

    async with open_desk() as desk:
        probe, letters = TestProbe[str](desk.node), collect_events(desk.node, DeadLetter)
        stopped: ActorRef[str] = desk.node.spawn(Behaviors.ignore())
        await desk.node.stop(stopped)
        with pytest.raises(PageFullError):
            await desk.run(script)
        await wait_all_tasks_blocked()
        assert [letter.message for letter in letters] == ["two"]


@virtual
@only_on_asyncio
async def test_tasks_of_asyncio_belong_to_the_method_and_their_cancellation_is_a_bug() -> None:
    """E1."""

    async def script(self: Notebook) -> None:
        await asyncio.gather(do_everything(self, probe.ref))
        task = asyncio.create_task(asyncio.sleep(1))
        task.cancel()
        await task

    async with open_desk() as desk:
        probe = TestProbe[str](desk.node)
        await desk.ann.write("first")
        with pytest.raises(ActorFailedError, match="CancelledError"):
            await desk.run(script)
        assert await effects(desk, probe) == NOTHING


@virtual
async def test_publish_leaves_immediately() -> None:
    async def script(self: Notebook) -> None:
        self.ctx.system.pubsub.publish("tokens", "one")
        await probe.expect("one")

    async with open_desk() as desk:
        probe = TestProbe[str](desk.node)
        desk.node.pubsub.subscribe("tokens", probe.ref)
        await desk.run(script)
        await probe.expect_none()


@virtual
@pytest.mark.parametrize("owners", [["ann"], ["bob", "ann"], ["bob", "eve", "ann"]], ids=len)
@pytest.mark.parametrize("in_task", [False, True])
async def test_calls_in_a_circle_fail_immediately(owners: list[str], in_task: bool) -> None:
    left, errors = owners.copy(), list[AskError]()

    async def call_next(self: Notebook) -> None:
        try:
            await self._other(left.pop(0)).run(0)
        except AskError as error:
            errors.append(error)

    async def call_in_task(self: Notebook) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call_next, self)

    async with open_desk() as desk:
        await desk.ann.read()
        with anyio.fail_after(2):
            await desk.run(call_in_task if in_task else call_next)
    assert [isinstance(error, CircularAskError) for error in errors] == [True]


@virtual
async def test_method_of_self_is_a_part_of_the_transaction() -> None:
    async def script(self: Notebook) -> None:
        assert await self.write("inner") == 1
        raise PageFullError

    async with open_desk() as desk:
        with pytest.raises(PageFullError):
            await desk.run(script)
        assert await desk.ann.read() == []


@virtual
async def test_application_error_is_not_logged_and_a_bug_is(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with open_desk() as desk:
        with pytest.raises(PageFullError):
            await desk.run(refuse)
        assert caplog.text == ""
        with pytest.raises(ActorFailedError):
            await desk.run(fail)
    assert 'raise ValueError("a bug")' in caplog.text


@virtual
async def test_calls_that_wait_behind_a_failing_method_get_replies() -> None:
    async def fail_slowly(self: Notebook) -> None:
        await anyio.sleep(1)
        raise ValueError("a bug")

    async def call() -> None:
        with pytest.raises(ActorFailedError):
            await desk.run(fail_slowly)

    async with open_desk() as desk, anyio.create_task_group() as tasks:
        await desk.ann.read()
        tasks.start_soon(call)
        await wait_all_tasks_blocked()
        assert await desk.ann.write("next") == 1


@virtual
async def test_entity_that_is_only_read_stores_no_state() -> None:
    async with open_desk() as desk:
        assert await desk.ann.read() == []
        stored = await desk.store.read("Notebook", "ann")
        assert stored is None or stored.state is None


@only_on_asyncio
async def test_method_is_a_transaction_in_postgres() -> None:
    """E1."""

    async def refused(self: Notebook) -> None:
        await do_everything(self, probe.ref)
        raise PageFullError

    async def finish(self: Notebook) -> None:
        probe.ref.tell("done")

    async def accepted(self: Notebook) -> None:
        await do_everything(self, probe.ref)
        self.ctx.schedule("last", 0.02, self.run, desk.add(finish))

    store = PostgresStore(new_database())
    async with ClusteredActorSystem("desk", "127.0.0.1", 0, store=store) as node:
        desk = Desk(node, store)
        probe = TestProbe[str](desk.node)
        with pytest.raises(PageFullError):
            await desk.run(refused)
        await desk.run(accepted)
        await probe.expect("plain", within=30)
        await probe.expect("done", within=30)
        assert (await desk.stored_lines(), await desk.stored_events()) == (["state", "timer"], ["event"])
