"""All-for-one and rest-for-one strategies: the members that restart or stop together, and their limit of restarts (L8)."""

import gc
from dataclasses import dataclass, field
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import (
    ActorStopped,
    AllForOneStrategy,
    Backoff,
    Behavior,
    Behaviors,
    Directive,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
)
from casty_trio.events import ActorRestarted
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Ref, counter
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, parent, scripted_actor, supervised

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("kind", "restarted"),
    [(OneForOneStrategy, ["b"]), (AllForOneStrategy, ["a", "b", "c"]), (RestForOneStrategy, ["b", "c"])],
)
@pytest.mark.parametrize("waits", [False, True])
async def test_strategy_restarts_the_right_members_of_a_group(
    kind: type[SupervisionStrategy], restarted: list[str], waits: bool
) -> None:
    """L8: the other members, and actors with another strategy, keep their state."""
    starts: Log = []
    strategy, other_strategy = kind(), kind()
    async with checked_system() as system:

        def member(name: str, member_strategy: SupervisionStrategy) -> Behavior[Any]:
            return supervised([], member_strategy, lambda ctx: starts.append(name), waits=waits)

        group = {"a": strategy, "other": other_strategy, "b": strategy, "c": strategy}
        ref = system.spawn(parent({name: member(name, member_strategy) for name, member_strategy in group.items()}))
        await wait_all_tasks_blocked()
        starts.clear()
        ref.tell(("b", Boom()))
        await wait_all_tasks_blocked()
        assert sorted(starts) == restarted


@pytest.mark.parametrize(
    ("kind", "stopped"),
    [(OneForOneStrategy, ["b"]), (AllForOneStrategy, ["a", "b", "c"]), (RestForOneStrategy, ["b", "c"])],
)
@pytest.mark.parametrize("how", ["decider", "failing decider", "limit"])
async def test_strategy_stops_the_right_members_of_a_group(
    kind: type[SupervisionStrategy], stopped: list[str], how: str
) -> None:
    """L8: if the decider says so, if it raises, or above the limit of restarts. The parent continues."""
    deciders: dict[str, Any] = {"decider": lambda failure: Directive.stop, "failing decider": lambda failure: 1 / 0}
    strategy = kind(decider=deciders[how]) if how in deciders else kind(max_restarts=0)
    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        ref = system.spawn(parent({name: supervised([], strategy) for name in "abc"}), "top")
        ref.tell(("b", failure := Boom()))
        await wait_all_tasks_blocked()
        assert sorted(event.ref.path for event in stops) == [f"/top/{name}" for name in stopped]
        assert {event.failure for event in stops if event.ref.path != "/top/b"} <= {None}
        assert ActorStopped(ref_of(stops, "/top/b"), failure) in stops


def ref_of(stops: list[Any], path: str) -> Ref:
    """The ref with this path in a list of events."""
    refs: list[Ref] = [event.ref for event in stops]
    return next(ref for ref in refs if ref.path == path)


async def test_strategy_whose_method_affected_raises_stops_only_the_failed_actor() -> None:
    """L8."""

    class Faulty(AllForOneStrategy):
        def affected(self, failed: int, group: int) -> range:
            raise LookupError("in affected")

    strategy = Faulty()
    async with checked_system() as system:
        ref = system.spawn(parent({name: supervised([], strategy) for name in "ab"}), "top")
        ref.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        assert system.actor_at("/top/a") is None
        assert system.actor_at("/top/b") is not None


async def test_strategy_may_name_affected_actors_that_do_not_exist() -> None:
    """L8."""

    class Neighbours(AllForOneStrategy):
        def affected(self, failed: int, group: int) -> range:
            return range(failed - 1, failed + 2)

    starts: Log = []
    strategy = Neighbours()
    async with checked_system() as system:

        def member(name: str) -> Behavior[Any]:
            return supervised([], strategy, lambda ctx: starts.append(name))

        ref = system.spawn(parent({name: member(name) for name in "abc"}))
        await wait_all_tasks_blocked()
        starts.clear()
        ref.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        assert sorted(starts) == ["a", "b"]


async def test_equal_strategies_form_separate_groups() -> None:
    """L8: also if their class is a data class, which usually compares its fields."""

    @dataclass(frozen=True)
    class Patient(AllForOneStrategy):
        ignored: list[str] = field(default_factory=lambda: [])

    starts: Log = []
    async with checked_system() as system:

        def member(name: str) -> Behavior[Any]:
            return supervised([], Patient(max_restarts=1), lambda ctx: starts.append(name))

        ref = system.spawn(parent({name: member(name) for name in "ab"}))
        await wait_all_tasks_blocked()
        starts.clear()
        ref.tell(("a", Boom()))
        ref.tell(("b", Boom()))
        await wait_all_tasks_blocked()
        assert sorted(starts) == ["a", "b"]


async def test_group_members_share_one_restart_limit() -> None:
    """L8."""
    strategy = AllForOneStrategy(max_restarts=1)
    async with checked_system() as system:
        ref = system.spawn(parent({name: supervised([], strategy) for name in "ab"}), "top")
        ref.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        assert system.actor_at("/top/a") is not None
        ref.tell(("b", Boom()))
        await wait_all_tasks_blocked()
        assert system.actor_at("/top/a") is system.actor_at("/top/b") is None


async def test_log_says_that_the_failures_of_a_group_stop_its_members(caplog: pytest.LogCaptureFixture) -> None:
    """Each member has failed less often than the limit."""
    strategy = AllForOneStrategy(max_restarts=1)
    async with checked_system() as system:
        ref = system.spawn(parent({name: supervised([], strategy) for name in "abc"}), "top")
        ref.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        ref.tell(("b", Boom()))
        await wait_all_tasks_blocked()
    text = "/top/b is stopped with 2 of its siblings, because its group failed more than 1 times in 60 s"
    assert any(text in message for message in caplog.messages)


async def test_one_for_one_strategy_counts_restarts_per_actor() -> None:
    """L8: also if the actors share the strategy object."""
    strategy = OneForOneStrategy(max_restarts=1)
    async with checked_system() as system:
        ref = system.spawn(parent({name: supervised([], strategy) for name in "ab"}), "top")
        for name in "ab":
            ref.tell((name, Boom()))
        await wait_all_tasks_blocked()
        assert system.actor_at("/top/a") is not None
        assert system.actor_at("/top/b") is not None


async def test_one_for_one_strategy_does_not_look_at_the_siblings() -> None:
    """L8: an actor may have very many of them, such as the other entities of its node."""
    reads: Log = []

    class Siblings(dict[str, Any]):
        def values(self) -> Any:
            reads.append("all siblings")
            return super().values()

    async with checked_system() as system:
        top: Any = system.spawn(parent({"a": supervised([])}))
        await wait_all_tasks_blocked()
        restarts = collect_events(system, ActorRestarted)
        children = top.cell.children
        children.cells = Siblings(children.cells)
        top.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        assert len(restarts) == 1
        assert not reads


async def test_new_actor_with_an_old_name_starts_with_no_restarts() -> None:
    """L8, L9: the restarts of the stopped actor with the same name do not count."""
    strategy = OneForOneStrategy(max_restarts=1)
    async with checked_system() as system:
        for _ in range(3):
            ref = system.spawn(supervised([], strategy), "worker")
            ref.tell(Boom())
            await wait_all_tasks_blocked()
            assert system.actor_at("/worker") == ref
            await system.stop(ref)


async def test_all_members_wait_for_the_backoff_of_their_group(autojump_clock: MockClock) -> None:
    """L8: a member that waits cannot fail again."""
    times: dict[str, list[float]] = {"a": [], "b": []}
    strategy = AllForOneStrategy(backoff=Backoff(2.0, 8.0, jitter=0.0))

    def member(name: str) -> Behavior[Any]:
        return supervised([], strategy, lambda ctx: times[name].append(anyio.current_time()))

    async with checked_system() as system:
        ref = system.spawn(parent({"a": member("a"), "b": member("b")}))
        ref.tell(("a", Boom()))
        ref.tell(("b", Boom()))
        await anyio.sleep(1)
        await anyio.sleep(20)
        # the message on which b fails waits during the first back-off
        assert times in (
            {"a": [0.0, 2.0, 6.0], "b": [0.0, 2.0, 6.0]},
            {"a": [0.0, 2.0], "b": [0.0, 2.0]},
        )


async def test_member_that_waits_for_its_children_stops_with_its_group(autojump_clock: MockClock) -> None:
    """L8: also in the middle of a restart."""
    strategy = AllForOneStrategy(max_restarts=1)

    async def slow_hook(ctx: Ctx) -> None:
        await anyio.sleep(0.5)

    def with_slow_child(ctx: Ctx) -> None:
        ctx.spawn(Behaviors.with_lifecycle(counter(), post_stop=slow_hook))

    async with checked_system() as system:
        ref = system.spawn(parent({"a": supervised([], strategy), "b": supervised([], strategy, with_slow_child)}), "top")
        ref.tell(("a", Boom()))
        await wait_all_tasks_blocked()
        ref.tell(("a", Boom()))  # above the limit, while b waits for its child
        await anyio.sleep(2)
        assert system.actor_at("/top/a") is system.actor_at("/top/b") is None


async def test_restart_counts_of_a_stopped_group_are_removed(caplog: pytest.LogCaptureFixture) -> None:
    """L8: otherwise the parent would need more and more memory."""
    caplog.set_level("CRITICAL", "casty_trio.actors")  # log records would keep the failures, and so the actors, in memory
    async with checked_system() as system:
        top: Any = system.spawn(scripted_actor([]), "top")
        for _ in range(20):
            top.tell(lambda ctx: ctx.spawn(supervised([], AllForOneStrategy(max_restarts=0))).tell(Boom()))
            await wait_all_tasks_blocked()
        gc.collect()
        assert len(top.cell.children.restart_windows) <= 1
