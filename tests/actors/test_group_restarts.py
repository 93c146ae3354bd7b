"""Groups of actors that restart while some of their members are busy (L8)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import AllForOneStrategy, Backoff, Behavior, Behaviors, RestForOneStrategy, SupervisionStrategy
from casty_trio.errors import ActorFailedError
from casty_trio.events import ActorRestarted, DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, counter, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, parent, supervised

pytestmark = pytest.mark.anyio


class Sleeper:
    """An actor that sleeps as many seconds as its message says, and logs when it starts and when it has slept."""

    def __init__(self, strategy: SupervisionStrategy) -> None:
        self.log: Log = []
        self.behavior: Behavior[Any] = Behaviors.supervise(Behaviors.setup(self._setup), strategy)

    def _setup(self, ctx: Ctx) -> Behavior[Any]:
        self.log.append(("starts", anyio.current_time()))
        return Behaviors.receive(self._receive)

    async def _receive(self, ctx: Ctx, message: Any) -> None:
        seconds: Any = message.tag if isinstance(message, Get) else message
        await anyio.sleep(seconds)
        self.log.append(("slept", anyio.current_time()))


@pytest.mark.parametrize("kind", [AllForOneStrategy, RestForOneStrategy])
@pytest.mark.parametrize(("duration", "expected"), [(3, [("slept", 3), ("starts", 3)]), (1_000, [("starts", 5)])])
async def test_busy_member_finishes_its_message_or_is_cancelled_after_the_grace(
    kind: type[SupervisionStrategy], duration: float, expected: Log, autojump_clock: MockClock
) -> None:
    """L8, L41: then it restarts, and handles the queued messages."""
    strategy = kind()
    async with checked_system() as system:
        restarts, letters = collect_events(system, ActorRestarted), collect_events(system, DeadLetter)
        sleeper = Sleeper(strategy)
        top = system.spawn(parent({"a": supervised([], strategy), "b": sleeper.behavior}))
        top.tell(("b", duration))
        await wait_all_tasks_blocked()
        top.tell(("a", Boom()))
        top.tell(("b", 1))
        await anyio.sleep(100)
        assert sleeper.log == [("starts", 0), *expected, ("slept", expected[-1][1] + 1)]
        assert len(restarts) == 2
        assert [letter.message for letter in letters] == ([duration] if duration > 5 else [])


async def test_ask_cancelled_by_a_group_restart_fails_with_the_failure_of_the_sibling(autojump_clock: MockClock) -> None:
    """L5, L8."""
    strategy, boom = AllForOneStrategy(), Boom()
    async with checked_system() as system:
        top = system.spawn(parent({"a": supervised([], strategy), "b": Sleeper(strategy).behavior}), "top")
        await wait_all_tasks_blocked()
        ref: Any = system.actor_at("/top/b")

        async def fail() -> None:
            await anyio.sleep(1)
            top.tell(("a", boom))

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(fail)
            with pytest.raises(ActorFailedError, match="its group restarts") as caught:
                await system.ask(ref, lambda reply_to: Get(reply_to, 1_000), timeout=60)
        assert anyio.current_time() == 6
        assert caught.value.__cause__ is boom


async def test_group_restart_cancels_a_slow_setup(autojump_clock: MockClock) -> None:
    """L8."""
    strategy = AllForOneStrategy()
    start_times = list[float]()

    async def setup(ctx: Ctx) -> Behavior[Any]:
        start_times.append(anyio.current_time())
        await anyio.sleep(1_000 if len(start_times) == 1 else 1)
        return recorder([])

    async with checked_system() as system:
        slow = Behaviors.supervise(Behaviors.setup(setup), strategy)
        top = system.spawn(parent({"a": supervised([], strategy), "b": slow}))
        await wait_all_tasks_blocked()
        top.tell(("a", Boom()))
        await anyio.sleep(100)
        assert start_times == [0, 5]


async def test_ask_in_a_setup_waits_until_another_member_has_restarted(autojump_clock: MockClock) -> None:
    """L8: as docs/how-to/supervise-actors.md promises it. The actors themselves start in any order."""
    strategy, log = RestForOneStrategy(backoff=Backoff(1, 1)), Log()

    async def connect(ctx: Ctx) -> Behavior[Any]:
        await anyio.sleep(1)
        log.append("connected")
        return counter()

    async with checked_system() as system:
        connection = system.spawn(Behaviors.supervise(Behaviors.setup(connect), strategy))

        async def log_in(ctx: Ctx) -> Behavior[Any]:
            await ctx.ask(connection, Get)
            log.append("logged in")
            return recorder([])

        system.spawn(Behaviors.supervise(Behaviors.setup(log_in), strategy))
        await anyio.sleep(10)
        connection.tell(Fail(Boom()))
        await anyio.sleep(10)
        assert log == ["connected", "logged in"] * 2


async def test_stop_overtakes_a_pending_group_restart(autojump_clock: MockClock) -> None:
    """L7, L8: the busy member stops, and does not start again."""
    strategy = AllForOneStrategy()
    async with checked_system() as system:
        sleeper = Sleeper(strategy)
        top = system.spawn(parent({"a": supervised([], strategy), "b": sleeper.behavior}), "top")
        top.tell(("b", 1_000))
        await wait_all_tasks_blocked()
        top.tell(("a", Boom()))
        await anyio.sleep(1)
        await system.stop(top)
        assert anyio.current_time() == 6
        assert sleeper.log == [("starts", 0)]


async def test_members_that_fail_together_count_as_one_restart() -> None:
    """L8: for example, because they share a connection that breaks."""
    strategy, broken = AllForOneStrategy(max_restarts=1), anyio.Event()

    async def read(ctx: Ctx, message: object) -> None:
        await broken.wait()
        raise Boom

    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        members = [system.spawn(Behaviors.supervise(Behaviors.receive(read), strategy)) for _ in range(4)]
        for member in members:
            member.tell("read")
        await wait_all_tasks_blocked()
        broken.set()
        await wait_all_tasks_blocked()
        assert [system.actor_at(member.path) for member in members] == members
        assert len(restarts) == 4


@pytest.mark.parametrize("kind", [AllForOneStrategy, RestForOneStrategy])
async def test_member_that_waits_for_the_failed_one_causes_no_further_restart(kind: type[SupervisionStrategy]) -> None:
    """L8: its ask fails before it receives the order to restart."""
    strategy = kind(max_restarts=1)

    async def fail(ctx: Ctx, message: object) -> None:
        await anyio.lowlevel.checkpoint()
        raise Boom

    async with checked_system() as system:
        failing = system.spawn(Behaviors.supervise(Behaviors.receive(fail), strategy))

        async def ask(ctx: Ctx, message: object) -> None:
            await ctx.ask(failing, Get)

        asking = system.spawn(Behaviors.supervise(Behaviors.receive(ask), strategy))
        asking.tell("ask")
        await wait_all_tasks_blocked()
        assert system.actor_at(failing.path) == failing
        assert system.actor_at(asking.path) == asking
