"""`ActorFailures` and the pytest fixtures: a test fails if any actor fails."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio
import trio.testing

from casty_trio import (
    ActorContext,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Directive,
    OneForOneStrategy,
    ShardEnvelope,
)
from casty_trio.errors import ActorFailedError, SettingsError
from casty_trio.testing import ActorFailures, Simulation, UnexpectedFailureError, simulate


def divide(ctx: ActorContext[int], number: int) -> None:
    assert 1 / number


def divider() -> Behavior[int]:
    return Behaviors.receive(divide)


def failures_of(run: Callable[[], object]) -> list[tuple[str, type[Exception]]]:
    """The path and exception of each failure that `ActorFailures` reports for a call."""
    with pytest.raises(UnexpectedFailureError) as caught, ActorFailures() as failures:
        run()
    assert caught.value.__cause__ is not None
    return [(each.ref.path, type(each.failure)) for each in failures.seen]


async def in_system(behavior: Behavior[int]) -> None:
    async with ActorSystem("test") as system:
        system.spawn(behavior, "divider").tell(0)
        await trio.testing.wait_all_tasks_blocked()


def restarted_divider() -> Behavior[int]:
    return Behaviors.supervise(divider(), OneForOneStrategy())


def parent() -> Behavior[int]:
    def setup(ctx: ActorContext[int]) -> Behavior[int]:
        child = ctx.spawn(restarted_divider(), "child")
        return Behaviors.receive(lambda _, number: child.tell(number))

    return Behaviors.setup(setup)


def failing_in_post_stop() -> Behavior[int]:
    return Behaviors.with_lifecycle(Behaviors.receive(lambda *_: None), post_stop=lambda ctx: divide(ctx, 0))


def failing_in_background() -> Behavior[int]:
    async def work(ctx: ActorContext[int]) -> None:
        await trio.lowlevel.checkpoint()
        divide(ctx, 0)

    return Behaviors.receive(lambda ctx, _: ctx.start_soon(work, ctx))


@pytest.mark.parametrize(
    ("behavior", "path"),
    [
        (divider, "/divider"),
        (restarted_divider, "/divider"),
        (parent, "/divider/child"),
        (failing_in_post_stop, "/divider"),
        (failing_in_background, "/divider"),
    ],
)
def test_failure_of_an_actor_fails_the_test(behavior: Callable[[], Behavior[int]], path: str) -> None:
    assert failures_of(lambda: trio.run(in_system, behavior())) == [(path, ZeroDivisionError)]


def test_failure_raised_by_an_ask_also_fails_the_test() -> None:
    async def main() -> None:
        async with ActorSystem("test") as system:
            with pytest.raises(ActorFailedError):
                await system.ask(system.spawn(divider(), "divider"), lambda _: 0)

    assert failures_of(lambda: trio.run(main)) == [("/divider", ZeroDivisionError)]


def entity(entity_id: str) -> Behavior[int]:
    if entity_id == "wrong":
        raise KeyError(entity_id)
    return divider()


def on_nodes(use: Callable[[ClusteredActorSystem, ClusterClient], Awaitable[None]]) -> None:
    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem("test", "n1", 25520, "n1", env=sim.env("n1"), insecure=True) as system:
            system.spawn(Behaviors.sharded(entity), "dividers")
            await system.wait_for(1)
            async with ClusterClient([("n1", 25520)], "test", env=sim.env("client")) as client:
                await use(system, client)
                await trio.sleep(1)

    simulate(scenario, seed=1)


def test_failure_of_a_simulated_entity_fails_the_test() -> None:
    async def use(system: ClusteredActorSystem, client: ClusterClient) -> None:
        client.entity_ref("dividers").tell(ShardEnvelope("ann", 0))
        client.entity_ref("dividers").tell(ShardEnvelope("wrong", 1))

    assert {kind for _, kind in failures_of(lambda: on_nodes(use))} == {ZeroDivisionError, KeyError}


def test_failure_of_a_client_actor_fails_the_test() -> None:
    async def use(system: ClusteredActorSystem, client: ClusterClient) -> None:
        client.spawn(divider(), "divider").tell(0)

    assert failures_of(lambda: on_nodes(use)) == [("/divider", ZeroDivisionError)]


def test_several_failures_are_reported_together() -> None:
    async def main() -> None:
        async with ActorSystem("test") as system:
            for name in ("a", "b"):
                system.spawn(divider(), name).tell(0)
            await trio.testing.wait_all_tasks_blocked()

    with pytest.raises(UnexpectedFailureError) as caught, ActorFailures():
        trio.run(main)
    assert {"/a", "/b"} == set(re.findall(r"the actor (/\w) failed", str(caught.value)))
    assert isinstance(caught.value.__cause__, ExceptionGroup)


def test_escalated_failure_is_listed_once() -> None:
    def escalating(behavior: Behavior[int]) -> Behavior[int]:
        return Behaviors.supervise(behavior, OneForOneStrategy(decider=lambda _: Directive.escalate))

    def setup(ctx: ActorContext[int]) -> Behavior[int]:
        child = ctx.spawn(escalating(divider()), "child")
        return Behaviors.receive(lambda _, number: child.tell(number))

    with pytest.raises(ZeroDivisionError) as caught, ActorFailures() as failures:
        trio.run(in_system, escalating(Behaviors.setup(setup)))
    assert [each.ref.path for each in failures.seen] == ["/divider/child"]
    assert not any("/divider/child failed" in note for note in caught.value.__notes__)


def test_allowed_failures_are_accepted() -> None:
    async def together(ctx: ActorContext[int], number: int) -> None:
        async with trio.open_nursery():
            divide(ctx, number)

    with ActorFailures() as failures:
        trio.run(in_system, divider())
        failures.allow(ArithmeticError)
        trio.run(in_system, Behaviors.receive(together))
    assert len(failures.seen) == 2


@pytest.mark.parametrize("wrong", [ValueError("an instance"), "ValueError", [ValueError], int])
def test_only_classes_of_exceptions_can_be_allowed(wrong: Any) -> None:
    with pytest.raises(SettingsError, match="an allowed exception must be a class such as ValueError, not "):
        ActorFailures().allow(KeyError, wrong)


def test_exception_of_the_block_gets_a_note_about_failed_actors() -> None:
    with pytest.raises(KeyError) as caught, ActorFailures():  # noqa: PT012
        trio.run(in_system, divider())
        raise KeyError
    assert caught.value.__notes__ == ["the actor /divider failed: ZeroDivisionError: division by zero"]


def test_exception_that_takes_no_notes_leaves_the_block_unchanged() -> None:
    @dataclass(frozen=True)
    class OutOfStockError(Exception):
        item: str

    with pytest.raises(OutOfStockError), ActorFailures():  # noqa: PT012
        trio.run(in_system, divider())
        raise OutOfStockError("tea")
