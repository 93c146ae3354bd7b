"""`TestProbe`: it returns received messages in order, and raises an `AssertionError` for wrong, missing and late ones."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NewType, TypeAliasType

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Listing, ServiceKey
from casty_trio.errors import SettingsError, UsageError
from casty_trio.testing import Simulation, TestProbe, simulate, wait_all_tasks_blocked

pytestmark = pytest.mark.anyio


@dataclass(frozen=True)
class Added:
    amount: int


@dataclass(frozen=True)
class Removed:
    amount: int


Change = Added | Removed


def echo(to: ActorRef[str], *, after: float = 0.0) -> Behavior[str]:
    async def receive(ctx: ActorContext[str], text: str) -> Behavior[str]:
        await anyio.sleep(after)
        if text == "stop":
            return Behaviors.stopped()
        if text == "fail":
            raise ValueError(text)
        to.tell(text)
        return Behaviors.same()

    return Behaviors.receive(receive)


async def test_expect_accepts_values_classes_unions_and_predicates() -> None:
    async with ActorSystem("test") as system:
        probe: TestProbe[Change] = TestProbe(system, "probe")
        for amount in range(4):
            probe.ref.tell(Added(amount))
        assert probe.ref.path == "/probe"
        assert await probe.expect(Added(0)) == Added(0)
        assert (await probe.expect(Added)).amount == 1
        assert await probe.expect(Added | Removed) == Added(2)
        assert await probe.expect(lambda change: change.amount > 2) == Added(3)
        assert probe.received == tuple(map(Added, range(4)))
        assert repr(probe) == "<TestProbe /probe: 0 wait of 4>"


async def test_predicate_may_return_a_listing_although_that_is_awaitable() -> None:
    async with ActorSystem("test") as system:
        probe: TestProbe[Listing[str]] = TestProbe(system, "probe")
        probe.ref.tell(await system.lookup(ServiceKey[str]("nothing")))
        with pytest.raises(AssertionError):  # an empty listing is false
            await probe.expect(lambda listing: listing)


async def is_paid(message: object) -> bool:
    return False


async def test_expect_refuses_an_async_function() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        probe.ref.tell("not paid")
        with pytest.raises(UsageError, match="is_paid is an async function: a function that checks a value has to return"):
            await probe.expect(is_paid)


async def test_expect_accepts_generic_types_none_and_functions_as_values() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        for message in ([1], [2], None, print):
            probe.ref.tell(message)
        assert await probe.expect(list[int]) == [1]
        assert await probe.expect(str | list[int]) == [2]
        await probe.expect(None)
        await probe.expect(print)


async def test_error_shows_the_messages_before_and_after_the_wrong_one() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system, "probe", message_type=int)
        for number in range(4):
            probe.ref.tell(number)
        assert await probe.expect(0) == 0
        with pytest.raises(AssertionError) as caught:
            await probe.expect(7)
        expected = "/probe expected 7, but got 1; before it came:\n    0\nand after it:\n    2\n    3"
        assert str(caught.value) == expected
        assert await probe.expect(2) == 2  # the wrong message was removed


async def test_error_shows_only_the_end_of_a_long_history() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        for number in range(25):
            probe.ref.tell(number)
            await probe.expect(number)
        with pytest.raises(AssertionError, match=r"\(5 more\)\n    5\n"):
            await probe.expect(str, within=0.01)


@pytest.mark.parametrize(
    ("wanted", "description"),
    [
        (Added, "an instance of Added"),
        (Added | Removed, r"an instance of .*Added \| .*Removed"),
        (callable, "what callable acc"),
    ],
)
async def test_error_describes_the_missing_message(wanted: object, description: str, autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        with pytest.raises(
            AssertionError, match=rf"expected {description}.*, but nothing came within 3 s; before.*: nothing"
        ):
            await probe.expect(wanted)
        assert anyio.current_time() == 3.0


async def test_expect_waits_for_a_message_that_comes_in_time(autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        slow = system.spawn(echo(probe.ref, after=60))
        slow.tell("at last")
        await probe.expect("at last", within=60.1)
        assert anyio.current_time() == 60.0


async def test_expect_none_fails_if_a_message_arrives(autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        system.spawn(echo(probe.ref, after=1)).tell("late")
        await probe.expect_none()
        assert anyio.current_time() == pytest.approx(0.1)
        with pytest.raises(AssertionError, match="expected no message, but got 'late'"):
            await probe.expect_none(within=5)
        assert anyio.current_time() == 1.0
        await probe.expect("late")


async def test_messages_sent_before_are_found_without_waiting() -> None:
    async with ActorSystem("test") as system:
        for _ in range(20):  # Trio runs tasks in any order
            probe = TestProbe(system)
            probe.ref.tell("sent")
            with pytest.raises(AssertionError, match="expected no message, but got 'sent'"):
                await probe.expect_none(within=0)
            probe.ref.tell("again")
            await probe.expect("sent", within=0)
            await probe.expect("again", within=0)


async def test_termination_arrives_after_the_messages_of_the_actor(autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        ref = system.spawn(echo(probe.ref))
        ref.tell("last words")
        ref.tell("stop")
        terminated = await probe.expect_terminated(ref)
        assert terminated.ref == ref
        assert terminated.failure is None
        assert probe.received == ("last words",)
        await probe.expect_terminated(ref)  # works again for a stopped actor


async def test_expect_terminated_returns_the_failure_of_a_watched_actor(autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        ref, other = system.spawn(echo(probe.ref)), system.spawn(echo(probe.ref), "other")
        probe.watch(ref)
        ref.tell("fail")
        terminated = await probe.expect_terminated(ref)
        assert isinstance(terminated.failure, ValueError)
        with pytest.raises(AssertionError, match="expected the end of <LocalRef /other>, but nothing came within 2 s"):
            await probe.expect_terminated(other, within=2)
        with pytest.raises(UsageError):
            probe.watch(probe.ref)


async def test_within_limits_the_time_of_a_block(autojump_clock: MockClock) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        ref = system.spawn(echo(probe.ref, after=4))
        ref.tell("one")
        ref.tell("two")
        with probe.within(8.5):
            await probe.expect("one")  # longer than the default time-out of `expect`
            await probe.expect("two")
        with (
            pytest.raises(AssertionError, match=r"'three', but it did not come about .*; before.*\n.*one"),
            probe.within(2),
        ):
            await probe.expect("three")
        with pytest.raises(AssertionError, match="expected 'three', but nothing came within 1 s"), probe.within(2):
            await probe.expect("three", within=1)
        with pytest.raises(AssertionError, match="expected the block to be done, but"), probe.within(2):
            await anyio.sleep(3)
        with pytest.raises(AssertionError, match="within 3 s"):
            await probe.expect("three")


async def test_within_does_not_change_other_exceptions() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        with pytest.raises(KeyError), probe.within(2):
            raise KeyError


async def test_expect_can_be_cancelled() -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        with anyio.move_on_after(0.01) as scope:
            await probe.expect("nothing")
        assert scope.cancelled_caught
        probe.ref.tell("something")
        await probe.expect("something")


def test_probe_works_in_a_simulation() -> None:
    async def scenario(sim: Simulation) -> str:
        async with ActorSystem("test", env=sim.env("node")) as system:
            probe = TestProbe(system)
            system.spawn(echo(probe.ref, after=2)).tell("hello")
            text: str = await probe.expect(str)
        return text

    assert simulate(scenario, 1).value == "hello"


@pytest.mark.parametrize("bad", [math.nan, -0.001, True, "1"])
async def test_invalid_time_limits_are_refused_immediately(bad: Any) -> None:
    async with ActorSystem() as system:
        probe: TestProbe[str] = TestProbe(system)
        other: TestProbe[str] = TestProbe(system)
        probe.ref.tell("kept")
        await wait_all_tasks_blocked()
        before = anyio.current_time()
        waits: list[Callable[[], Awaitable[object]]] = [
            lambda: probe.expect("kept", within=bad),
            lambda: probe.expect_none(within=bad),
            lambda: probe.expect_terminated(other.ref, within=bad),
        ]
        for wait in waits:
            with pytest.raises(SettingsError, match="within must be seconds, 0 or more, not "):
                await wait()
        with pytest.raises(SettingsError, match="within must be seconds, 0 or more, not "), probe.within(bad):
            pytest.fail("the block was entered")
        assert anyio.current_time() - before < 0.5
        await probe.expect("kept", within=math.inf)


Event = TypeAliasType("Event", Added | Removed)
Word = TypeAliasType("Word", Literal["yes", "no"])
Amount = NewType("Amount", int)


@pytest.mark.parametrize(("wanted", "message"), [(Event, Added(1)), (Word, "no"), (Amount, 0), (Annotated[int, ""], 1)])
async def test_alias_matches_like_its_type(wanted: Any, message: object) -> None:
    async with ActorSystem("test") as system:
        probe = TestProbe(system)
        probe.ref.tell(message)
        probe.ref.tell("other")
        assert await probe.expect(wanted) == message
        with pytest.raises(AssertionError, match="expected an instance of"):
            await probe.expect(wanted)
