"""L24: the start of an `Actor`, its resources, and its context."""

from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, AllForOneStrategy, Backoff, Every, OneForOneStrategy, Terminated, Topic, resource
from casty_trio.errors import ActorFailedError, ActorStoppedError, CircularAskError, UsageError
from casty_trio.testing import ActorFailures, TestSystem
from casty_trio.testing._failures import UnexpectedFailureError
from tests.actors.objects.classes import RESUME, Counter, Owner, TooMuchError
from tests.helpers.event_loops import only_on_trio
from tests.node.test_memory_on_both_loops import no_actors_in_cycles

pytestmark = pytest.mark.anyio


class Staged(Counter):
    """Logs each stage of its life. The stage ``failing`` raises, and each one that awaits takes a second."""

    def __init__(self, log: list[str], failing: str = "") -> None:
        super().__init__()
        self.log = log
        self.failing = failing
        self.ctx.start_soon(self._task)
        self._enter("constructor")

    def _enter(self, stage: str) -> None:
        self.log.append(stage)
        if stage == self.failing:
            raise OSError(stage)

    @resource
    async def device(self) -> AsyncIterator[None]:
        await anyio.sleep(1)
        self._enter("resource")
        yield
        await anyio.sleep(1)
        self._enter("closed")

    async def on_start(self) -> None:
        await anyio.sleep(1)
        self._enter("on_start")

    async def _task(self) -> None:
        self._enter("task")
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(2)
            self._enter("task ended")


LIFE = ["constructor", "resource", "task", "on_start", "task ended", "closed"]


async def test_start_returns_when_the_actor_is_ready(autojump_clock: MockClock) -> None:
    """L24: the resources enclose the tasks."""
    log: list[str] = []
    async with ActorSystem() as system:
        await system.start(Staged, log)
        assert log == LIFE[:4]
    assert log == LIFE


async def test_restart_ends_the_old_object_before_it_creates_the_next(autojump_clock: MockClock) -> None:
    """L24."""
    log: list[str] = []
    async with ActorSystem() as system:
        staged = await system.start(Staged, log, strategy=OneForOneStrategy())
        system.tell(staged.crash)
        await staged.add()
    assert log == 2 * LIFE


@pytest.mark.parametrize("stage", ["constructor", "resource", "on_start"])
async def test_error_of_the_first_start_goes_only_to_the_caller(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, stage: str
) -> None:
    """L24: neither the log nor the strategy gets it, and the name is free."""
    async with ActorSystem() as system:
        strategy = AllForOneStrategy()
        sibling = await system.start(Counter, strategy=strategy)
        await sibling.add()
        with pytest.raises(OSError, match=stage):
            await system.start(partial(Staged, failing=stage), list[str](), name="staged", strategy=strategy)
        await system.start(Counter, name="staged")
        assert await sibling.add() == 2
    assert caplog.messages == []


async def test_failure_of_a_task_during_the_start_reaches_the_caller(autojump_clock: MockClock) -> None:
    class Slow(Staged):
        async def on_start(self) -> None:
            await anyio.sleep_forever()

    async with ActorSystem() as system:
        with pytest.raises(OSError, match="task"):
            await system.start(Slow, list[str](), "task", strategy=OneForOneStrategy())


async def test_failed_restart_goes_to_the_strategy(autojump_clock: MockClock) -> None:
    starts: list[None] = []

    class Flaky(Counter):
        async def on_start(self) -> None:
            starts.append(None)
            if len(starts) == 2:
                raise OSError

    async with ActorSystem() as system:
        flaky = await system.start(Flaky, strategy=OneForOneStrategy())
        system.tell(flaky.crash)
        assert (await flaky.add(), len(starts)) == (1, 3)


@pytest.mark.parametrize(("seconds", "expected"), [(0, []), (0.5, LIFE[:1]), (1.5, [*LIFE[:3], *LIFE[4:]])])
async def test_cancelled_start_stops_the_actor(autojump_clock: MockClock, seconds: float, expected: list[str]) -> None:
    """L24."""
    log: list[str] = []
    async with ActorSystem() as system:
        with anyio.move_on_after(seconds):
            await system.start(Staged, log, name="staged")
        assert (log, system.actor_at("/staged")) == (expected, None)


async def test_start_raises_if_the_actor_is_stopped_meanwhile(autojump_clock: MockClock) -> None:
    async def stop() -> None:
        await anyio.sleep(0.5)
        await system.stop(system.actor_at("/staged") or system.dead_letters, grace=0)

    async with ActorSystem() as system, anyio.create_task_group() as group:
        group.start_soon(stop)
        with pytest.raises(ActorStoppedError, match="before it was ready"):
            await system.start(Staged, list[str](), name="staged")


@pytest.mark.parametrize("place", ["resource", "on_start"])
async def test_child_that_calls_its_waiting_parent_gets_an_error(autojump_clock: MockClock, place: str) -> None:
    """L24."""

    class Child(Actor):
        def __init__(self, parent: Counter) -> None:
            self._parent = parent

        @resource
        async def number(self) -> AsyncIterator[int]:
            yield await self._parent.add() if place == "resource" else 0

        async def on_start(self) -> None:
            await self._parent.add()

    class Parent(Counter):
        async def on_start(self) -> None:
            await self.ctx.start(Child, self.ctx.proxy(Counter, self.ref))

    async with ActorSystem() as system:
        with pytest.raises(CircularAskError):
            await system.start(Parent)


# --- Resources --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", ["block", "stop", "cancellation"])
async def test_children_end_before_the_resources_of_their_parent_close(autojump_clock: MockClock, ending: str) -> None:
    """L24."""
    log: list[str] = []

    class Parent(Actor):
        @resource
        async def file(self) -> AsyncIterator[None]:
            yield
            log.append("parent closed")

        async def on_start(self) -> None:
            await self.ctx.start(Owner, log)

    with anyio.CancelScope() as scope:
        async with ActorSystem() as system:
            parent = await system.start(Parent)
            if ending == "stop":
                await system.stop(parent)
            elif ending == "cancellation":
                scope.cancel()
                await anyio.sleep_forever()
    assert log == ["open", "closed", "parent closed"]


async def test_failed_resource_cancels_the_running_method(autojump_clock: MockClock) -> None:
    """L24: the caller gets the error of the resource."""
    async with ActorSystem() as system:
        owner = await system.start(Owner, list[str]())
        with pytest.raises(ActorFailedError, match="a resource failed") as failed:
            await owner.blow(then_wait=10)
        await system.wait_stopped(owner)
    assert "blown" in repr(failed.value.__cause__)
    assert anyio.current_time() == 0


@pytest.mark.parametrize("strategy", [OneForOneStrategy(), RESUME], ids=["restart", "resume"])
async def test_failed_resource_restarts_an_idle_actor(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, strategy: OneForOneStrategy
) -> None:
    log: list[str] = []
    async with ActorSystem() as system:
        owner = await system.start(Owner, log, name="owner", strategy=strategy)
        await owner.add()
        await owner.blow()
        await anyio.sleep(1)
        assert (await owner.add(), log) == (1, ["open", "open"])
    assert caplog.messages == ["casty: /owner failed, and restarts"]


async def test_resource_that_its_own_scope_closes_fails_the_actor(autojump_clock: MockClock) -> None:
    class Leased(Actor):
        @resource
        async def lease(self) -> AsyncIterator[None]:
            with anyio.move_on_after(5):
                yield

    async with ActorSystem() as system:
        await system.wait_stopped(await system.start(Leased))
    assert anyio.current_time() == 5


@only_on_trio  # on asyncio, anyio keeps a cancelled task in a cycle, and a resource has one
async def test_stopped_actor_leaves_no_reference_cycle(autojump_clock: MockClock) -> None:
    async with ActorSystem() as system:
        with no_actors_in_cycles():
            staged = await system.start(Staged, list[str]())
            await staged.add()
            await system.stop(staged)
            del staged
            await anyio.sleep(100)


# --- The context ------------------------------------------------------------------------------------------------------


class Alarm(Counter):
    async def set(self, seconds: float) -> None:
        self.ctx.schedule("once", timedelta(seconds=seconds), self.__ring, 10)
        self.ctx.schedule("often", Every(seconds=seconds / 2), self.add)

    async def __ring(self, amount: int) -> None:
        await self.add(amount)

    async def silence(self) -> None:
        self.ctx.unschedule("often")


async def test_timers_call_public_and_private_methods(autojump_clock: MockClock) -> None:
    async with ActorSystem() as system:
        alarm = await system.start(Alarm)
        await alarm.set(10)
        await anyio.sleep(16)
        await alarm.silence()
        await anyio.sleep(100)
        assert await alarm.add(0) == 13


async def test_advance_of_the_test_system_fires_the_timers() -> None:
    async with TestSystem() as system:
        alarm = await system.start(Alarm)
        system.tell(alarm.set, 3600)
        await system.advance(timedelta(minutes=95))
        assert [each.amount for each in await alarm.all()] in ([1, 1, 10, 1], [1, 10, 1, 1])


async def test_told_application_error_fails_a_test() -> None:
    with pytest.raises(UnexpectedFailureError, match="TooMuchError"), ActorFailures():
        async with ActorSystem() as system:
            system.tell((await system.start(Counter)).add, 101)


async def test_awaited_application_error_fails_no_test() -> None:
    with ActorFailures():
        async with ActorSystem() as system:
            with pytest.raises(TooMuchError):
                await (await system.start(Counter)).add(101)


async def test_adapter_calls_a_method_with_each_message_of_a_topic() -> None:
    amounts: Topic[int] = Topic("amounts")

    class Listener(Counter):
        async def on_start(self) -> None:
            self.ctx.system.pubsub.subscribe(amounts, self.ctx.adapter(self.add))

    async with ActorSystem() as system:
        listener = await system.start(Listener)
        system.pubsub.publish(amounts, 41)
        assert await listener.add() == 42


class Member(Counter):
    async def join(self) -> None:
        self.ctx.system.pubsub.subscribe("amounts", self.ctx.adapter(self.add))

    async def leave(self) -> None:
        self.ctx.system.pubsub.unsubscribe("amounts", self.ctx.adapter(self.add))


@pytest.mark.parametrize(("then", "expected"), [("join", 1), ("leave", 0)])
async def test_method_has_one_adapter_for_each_object(then: str, expected: int) -> None:
    async with ActorSystem() as system:
        ann = await system.start(Member)
        bob = await system.start(Member)
        await ann.join()
        await bob.join()
        await getattr(ann, then)()
        system.pubsub.publish("amounts", 1)
        assert (await ann.add(0), await bob.add(0)) == (expected, 1)


async def test_watcher_of_a_proxy_gets_on_terminated() -> None:
    class Watcher(Counter):
        async def on_start(self) -> None:
            self.child = await self.ctx.start(Counter)
            self.ctx.watch(self.child)
            self.ctx.stop(self.child)

        async def on_terminated(self, signal: Terminated) -> None:
            if signal.ref == self.child.ref:
                self.ctx.stop(self)

    with ActorFailures():
        async with ActorSystem() as system:
            await system.wait_stopped(await system.start(Watcher))


async def test_timer_cannot_call_another_actor() -> None:
    class Meddler(Actor):
        async def on_start(self) -> None:
            self.ctx.schedule("add", 1, (await self.ctx.start(Counter)).add)

    async with ActorSystem() as system:
        with pytest.raises(UsageError, match="not a method of self"):
            await system.start(Meddler)


# --- Restarts and stops that meet other features ----------------------------------------------------------------------


async def test_stop_of_self_holds_if_the_method_then_fails() -> None:
    class Session(Actor):
        async def close(self) -> None:
            self.ctx.stop(self)
            raise ConnectionError

    async with ActorSystem() as system:
        session = await system.start(Session, strategy=OneForOneStrategy())
        system.tell(session.close)
        with anyio.fail_after(5):
            await system.wait_stopped(session)


@pytest.mark.parametrize("failed_starts", [0, 2])
async def test_subscriber_gets_each_message_once_while_it_restarts(autojump_clock: MockClock, failed_starts: int) -> None:
    """L13."""
    starts = iter([True, *[False] * failed_starts, True])
    seen: list[int] = []

    class Ledger(Counter):
        async def on_start(self) -> None:
            self.ctx.system.pubsub.subscribe("payments", self.ctx.adapter(self._on_payment))
            await anyio.sleep(2)
            if not next(starts):
                raise ConnectionError

        async def _on_payment(self, number: int) -> None:
            seen.append(number)

    async with ActorSystem() as system:
        ledger = await system.start(Ledger, strategy=OneForOneStrategy(backoff=Backoff(1, 1)))
        system.tell(ledger.crash)
        for number in range(50):
            system.pubsub.publish("payments", number)
            await anyio.sleep(0.3)
    assert seen == list(range(50))


async def test_task_of_a_resource_may_call_its_actor_during_the_start(autojump_clock: MockClock) -> None:
    class Feed(Counter):
        @resource
        async def connection(self) -> AsyncIterator[None]:
            async with anyio.create_task_group() as group:
                group.start_soon(self.ctx.proxy(Counter, self.ref).add, 7)
                yield

        async def on_start(self) -> None:
            await anyio.sleep(1)

    async with ActorSystem() as system:
        assert await (await system.start(Feed)).add(0) == 7


async def test_proxy_instead_of_a_ref_is_named_in_the_error() -> None:
    async with ActorSystem() as system:
        counter: Any = await system.start(Counter)
        with pytest.raises(UsageError, match=r"ActorRef, not <proxy of Counter"):
            system.pubsub.subscribe("news", counter)
