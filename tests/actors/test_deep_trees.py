"""Trees of actors that are deeper than the recursion limit of Python: start, display, failure and stop (L3, L10, L11)."""

import logging
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy
from casty_trio._base.failures import flatten
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Ref, kept_cancellation
from tests.actors.supervised_actors import Boom, checked_system
from tests.helpers.event_loops import running_tasks

pytestmark = pytest.mark.anyio

LEVELS = 1_100


class Chain:
    """A chain of actors: each actor is the only child of the one before."""

    def __init__(self, *, deciding: bool = False) -> None:
        self.complete = anyio.Event()
        self.stopped = list[int]()
        self.leaf: Ref
        self._escalate = OneForOneStrategy(decider=lambda failure: Directive.escalate)
        self._deciding = deciding

    def behavior(self, level: int = LEVELS) -> Behavior[Any]:
        """The behaviour of a level. The leaf has level 0 and escalates; the others escalate only if `deciding`."""

        def setup(ctx: Ctx) -> Behavior[Any]:
            if level:
                ctx.spawn(self.behavior(level - 1), "c")
            else:
                self.leaf = ctx.self
                self.complete.set()
            return Behaviors.receive(fail)

        behavior = Behaviors.with_lifecycle(Behaviors.setup(setup), post_stop=lambda ctx: self.stopped.append(level))
        return Behaviors.supervise(behavior, self._escalate) if self._deciding or not level else behavior


def fail(ctx: Ctx, message: Exception) -> None:
    raise message


def all_stopped_after_their_child(chain: Chain) -> bool:
    return chain.stopped == list(range(LEVELS + 1))


async def test_deep_tree_can_be_displayed_counted_and_stopped() -> None:
    """L3, L10: the display has one line for each actor."""
    async with checked_system() as system:
        chain = Chain()
        top = system.spawn(chain.behavior(), "top")
        await chain.complete.wait()
        assert system.report().actors == LEVELS + 1
        lines = system.tree().splitlines()
        assert len(lines) == LEVELS + 2
        assert lines[-1].endswith("└── c  running, 0 queued")
        await system.stop(top)
        assert all_stopped_after_their_child(chain)


@pytest.mark.parametrize("how", ["raise", "cancel", "shorter grace"])
async def test_every_actor_of_a_deep_tree_stops(how: str) -> None:
    """L3, L10: after an error, a cancellation, or several stops with shorter and shorter grace periods."""
    before = running_tasks()
    chain = Chain()
    with anyio.CancelScope() as scope:
        try:
            async with ActorSystem() as system:
                top = system.spawn(chain.behavior(), "top")
                await chain.complete.wait()
                if how == "cancel":
                    scope.cancel()
                    await anyio.sleep_forever()
                if how == "shorter grace":
                    async with anyio.create_task_group() as nursery:
                        for grace in (5.0, 4.0, 3.0):
                            nursery.start_soon(partial(system.stop, top, grace=grace))
                            await anyio.lowlevel.checkpoint()
                if how == "raise":
                    raise Boom
        except Boom:
            assert how == "raise"
    assert scope.cancelled_caught == (how == "cancel")
    assert sorted(chain.stopped) == list(range(LEVELS + 1))
    assert running_tasks() == before


@pytest.mark.parametrize("deciding", [False, True])
async def test_failure_escalates_from_the_leaf_to_the_system(deciding: bool, caplog: pytest.LogCaptureFixture) -> None:
    """L11: through strategies that escalate again, or past actors without one. The system raises the exception itself."""
    before = running_tasks()
    failure = Boom()
    chain = Chain(deciding=deciding)
    with caplog.at_level(logging.CRITICAL), pytest.raises(Boom) as caught:  # noqa: PT012 - the system raises it when it closes
        async with ActorSystem() as system:
            system.spawn(chain.behavior(), "top")
            await chain.complete.wait()
            chain.leaf.tell(failure)
            await anyio.sleep_forever()
    assert caught.value is failure
    assert len(failure.__notes__) == (LEVELS + 1 if deciding else 1)
    assert sorted(chain.stopped) == list(range(LEVELS + 1))
    await wait_all_tasks_blocked()
    assert running_tasks() == before


async def test_flatten_accepts_exception_groups_of_any_depth() -> None:
    """It returns a single exception without a group, and keeps only one cancellation."""
    cancelled = await kept_cancellation()
    first, second = Boom(1), KeyError(2)
    deep: BaseException = first
    for _ in range(50_000):
        deep = BaseExceptionGroup("", [deep])
    assert flatten(deep, anyio.get_cancelled_exc_class()) is first
    many = BaseExceptionGroup("", [cancelled, BaseExceptionGroup("", [first, cancelled]), second])
    flat = flatten(many, anyio.get_cancelled_exc_class())
    assert isinstance(flat, BaseExceptionGroup)
    assert flat.exceptions == (first, second, cancelled)
    while isinstance(deep, BaseExceptionGroup):  # Python would free the nested groups by recursion
        deep = deep.exceptions[0]
