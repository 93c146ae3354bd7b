"""Escalated failures that reach a busy or stopping parent. They are always reported (L11)."""

from dataclasses import dataclass
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy, SupervisionStrategy
from casty_trio.events import ActorFailed, ActorRestarted
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx
from tests.actors.supervised_actors import Boom, checked_system, collect_events, scripted_actor

pytestmark = pytest.mark.anyio


def always(directive: Directive) -> SupervisionStrategy:
    """A strategy that takes the same decision for every failure."""
    return OneForOneStrategy(decider=lambda failure: directive)


def escalating() -> Behavior[Any]:
    """An actor that escalates its failures to its parent."""
    return Behaviors.supervise(scripted_actor([]), always(Directive.escalate))


class BusyParent:
    """A parent whose child fails while the parent handles a message. Then the handler returns or raises `result`."""

    def __init__(self, strategy: SupervisionStrategy, result: Any) -> None:
        self.started, self.gate = anyio.Event(), anyio.Event()
        self._result = result
        self.behavior = Behaviors.supervise(Behaviors.setup(self._setup), strategy)

    def _setup(self, ctx: Ctx) -> Behavior[Any]:
        ctx.spawn(escalating(), "child")
        return Behaviors.receive(self._receive)

    async def _receive(self, ctx: Ctx, message: Any) -> Any:
        self.started.set()
        await self.gate.wait()
        if isinstance(self._result, Exception):
            raise self._result
        return self._result

    async def fail_child(self, system: ActorSystem, failure: Exception) -> None:
        """Let the child fail while the parent handles a message, and then open the gate."""
        system.actor_at("/parent").tell("a message")  # type: ignore[union-attr] # it is running
        await self.started.wait()
        system.actor_at("/parent/child").tell(failure)  # type: ignore[union-attr] # it is running
        await wait_all_tasks_blocked()
        self.gate.set()


PARENT_FAILURE = KeyError("of the parent")

results = pytest.mark.parametrize("result", [Behaviors.stopped(), PARENT_FAILURE], ids=["stopped", "failed"])


@results
@pytest.mark.parametrize("directive", [Directive.stop, Directive.resume, Directive.restart])
async def test_stopping_parent_reports_the_failure_of_its_child_as_its_own(result: Any, directive: Directive) -> None:
    """L11: if its strategy would not escalate the failure, the failure goes no further."""
    strategy = OneForOneStrategy(decider=lambda failure: Directive.stop if failure is PARENT_FAILURE else directive)
    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        busy_parent = BusyParent(strategy, result)
        parent = system.spawn(busy_parent.behavior, "parent")
        await wait_all_tasks_blocked()
        await busy_parent.fail_child(system, boom := Boom())
        await system.wait_stopped(parent)
        await wait_all_tasks_blocked()
        assert ActorFailed(parent, boom) in failures


@results
async def test_stopping_parent_with_an_escalating_strategy_escalates(result: Any) -> None:
    """L11: the system raises the failure."""
    strategy = OneForOneStrategy(decider=lambda failure: Directive.stop if failure is PARENT_FAILURE else Directive.escalate)
    boom = Boom()
    with pytest.raises(Boom) as caught:  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            failures = collect_events(system, ActorFailed)
            busy_parent = BusyParent(strategy, result)
            system.spawn(busy_parent.behavior, "parent")
            await wait_all_tasks_blocked()
            await busy_parent.fail_child(system, boom)
            await anyio.sleep_forever()
    assert caught.value is boom
    assert boom.__notes__ == ["escalated by /parent/child", "escalated by /parent"]
    assert [event.ref.path for event in failures if event.failure is boom] == ["/parent/child", "/parent"]


async def test_parent_stopped_from_outside_reports_the_failure_of_its_child(autojump_clock: MockClock) -> None:
    """L11: no strategy decides, because the parent stops anyway, but the failure is published as an event."""
    async with checked_system() as system:
        failures, stops = collect_events(system, ActorFailed), collect_events(system, ActorStopped)
        busy_parent = BusyParent(always(Directive.escalate), None)
        parent = system.spawn(busy_parent.behavior, "parent")
        await wait_all_tasks_blocked()
        async with anyio.create_task_group() as nursery:
            system.actor_at("/parent").tell("a message")  # type: ignore[union-attr] # it is running
            await busy_parent.started.wait()
            nursery.start_soon(system.stop, parent)
            await wait_all_tasks_blocked()
            system.actor_at("/parent/child").tell(boom := Boom())  # type: ignore[union-attr] # it is running
            await wait_all_tasks_blocked()
            busy_parent.gate.set()
        await wait_all_tasks_blocked()
        assert [event.ref.path for event in failures if event.failure is boom] == ["/parent/child", "/parent"]
        assert stops[-1].ref == parent


async def test_restarting_parent_reports_the_failure_and_restarts_only_once() -> None:
    """L11: the failed child belongs to the old incarnation of the parent."""
    async with checked_system() as system:
        failures, restarts = collect_events(system, ActorFailed), collect_events(system, ActorRestarted)
        busy_parent = BusyParent(OneForOneStrategy(), PARENT_FAILURE)
        parent = system.spawn(busy_parent.behavior, "parent")
        await wait_all_tasks_blocked()
        await busy_parent.fail_child(system, boom := Boom())
        await wait_all_tasks_blocked()
        assert restarts == [ActorRestarted(parent, PARENT_FAILURE)]
        assert ActorFailed(parent, boom) in failures


@dataclass(frozen=True)
class OutOfStockError(Exception):
    """An exception that takes no notes."""

    item: str


async def test_frozen_exception_escalates_to_the_parent() -> None:
    """L11: it gets no note with the path, but does not end the system."""

    def start(ctx: Ctx) -> Behavior[Any]:
        ctx.spawn(escalating(), "child").tell(OutOfStockError("tea"))
        return Behaviors.ignore()

    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        system.spawn(Behaviors.supervise(Behaviors.setup(start), always(Directive.stop)), "parent")
        await wait_all_tasks_blocked()
        assert [(event.ref.path, event.failure) for event in stops] == [
            ("/parent/child", OutOfStockError("tea")),
            ("/parent", OutOfStockError("tea")),
        ]


async def test_system_raises_an_escalated_frozen_exception() -> None:
    """L11: itself, and not the error that it raises when it is changed."""
    failure = OutOfStockError("tea")
    with pytest.raises(OutOfStockError) as caught:  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            system.spawn(escalating()).tell(failure)
            await anyio.sleep_forever()
    assert caught.value is failure
