"""The order of stored timers and messages: after a downtime, after a failure, and after a jump of the clock (D7, D8)."""

from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, OneForOneStrategy
from casty_trio._stores.records import FailedMessage, StateClaim, StateCommit, StoredMessage
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import Carts, run_node_and_client

pytestmark = pytest.mark.anyio


class JumpingStore(MemoryStore):
    """A store whose clock is `offset` seconds ahead."""

    def __init__(self) -> None:
        super().__init__()
        self.offset = 0.0
        now = self._database.now
        self._database.now = lambda: now() + self.offset
        self._database.connection.create_function("now", 0, self._database.now)

    async def send(self, text: str, delay: float | None = None) -> None:
        """Store a message for the entity, or a timer if there is a delay. Nobody informs the entity."""
        claim = StateClaim("diary", "sender", 1)
        message = StoredMessage("diary", "ann", encode(("str", 1, text)), "" if delay is None else text, delay or 0.0)
        await self.claim([claim])
        await self.commit([StateCommit(claim, 0, 1, messages=(message,))])


def handled_after(prepare: Callable[[JumpingStore], Awaitable[None]], *, is_durable: bool = True) -> list[str]:
    """Fill a store, and run a node for ten seconds. Return the messages of its entity. One with "!" fails once."""
    store, handled, failed = JumpingStore(), list[str](), set[str]()

    def handle(ctx: ActorContext[str], message: str) -> Behavior[str]:
        if "!" in message and message not in failed:
            failed.add(message)
            raise ValueError(message)
        handled.append(message)
        return Behaviors.same()

    def diary(entity_id: str) -> Behavior[str]:
        durable = Behaviors.durable_state(initial_state=0, on_command=lambda ctx, state, message: handle(ctx, message))
        return Behaviors.supervise(durable, OneForOneStrategy()) if is_durable else Behaviors.receive(handle)

    async def scenario(sim: Simulation) -> None:
        await prepare(store)
        async with ClusteredActorSystem("home", "n1", 25520, "n1", env=sim.env("n1"), store=store, insecure=True) as system:
            system.spawn(Behaviors.sharded(diary, num_shards=1), "diary")
            await anyio.sleep(10)

    simulate(scenario, 1)
    return handled


BOTH_KINDS = pytest.mark.parametrize("is_durable", [True, False], ids=["durable", "not durable"])


@BOTH_KINDS
def test_overdue_timers_fire_in_the_order_of_their_due_times(*, is_durable: bool) -> None:
    """D7: there are more timers than one read returns."""

    async def prepare(store: JumpingStore) -> None:
        for number in range(350):
            await store.send(str(number * 11 % 350), number * 11 % 350)
        await anyio.sleep(1_000)

    assert handled_after(prepare, is_durable=is_durable) == [str(number) for number in range(350)]


@BOTH_KINDS
def test_timer_fires_between_the_messages_before_and_after_its_due_time(*, is_durable: bool) -> None:
    """D7."""
    before = [f"before {number}" for number in range(150)]

    async def prepare(store: JumpingStore) -> None:
        await store.send("timer", 60)
        for text in before:
            await store.send(text)
        await anyio.sleep(61)
        await store.send("after")

    assert handled_after(prepare, is_durable=is_durable) == [*before, "timer", "after"]


@pytest.mark.parametrize("delay", [None, 1], ids=["message", "timer"])
def test_timer_waits_for_an_earlier_message_whose_handler_has_failed(delay: float | None) -> None:
    async def prepare(store: JumpingStore) -> None:
        await store.send("second", 2)
        await store.send("first!", delay)
        await anyio.sleep(3)

    assert handled_after(prepare) == ["first!", "second"]


@BOTH_KINDS
@pytest.mark.parametrize("jump", [-3_600, 3_600])
def test_jump_of_the_clock_neither_reorders_nor_delays_messages(jump: float, *, is_durable: bool) -> None:
    """D8."""

    async def prepare(store: JumpingStore) -> None:
        for text in "abc":
            await store.send(text)
            store.offset += jump

    assert handled_after(prepare, is_durable=is_durable) == ["a", "b", "c"]


def test_timer_does_not_overtake_a_message_from_before_a_jump_back() -> None:
    async def prepare(store: JumpingStore) -> None:
        await store.send("message")
        store.offset = -3_600
        await store.send("timer", 1)
        await anyio.sleep(2)

    assert handled_after(prepare) == ["message", "timer"]


def test_failed_message_is_not_delayed_by_a_jump_back() -> None:
    async def prepare(store: JumpingStore) -> None:
        await store.send("a")
        await store.send("b")
        recipient, [first, _] = StateClaim("diary", "ann", 1), await store.messages([("diary", "ann")], 10)
        await store.claim([recipient])
        await store.commit([StateCommit(recipient, 0, 1, failed=(FailedMessage(first.position, 1.0),))])
        store.offset = -3_600

    assert handled_after(prepare) == ["a", "b"]


# --- Delays in the past -----------------------------------------------------------------------------------------------


def late_planner(fired: list[str], *, is_durable: bool = False) -> Behavior[Any]:
    def handle(ctx: ActorContext[str], message: str) -> Behavior[str]:
        if message == "plan":
            for name, delay in {"now": 0, "yesterday": -86_400, "just now": -0.5, "ever": float("-inf")}.items():
                ctx.timers.once(name, delay, name)
        else:
            fired.append(message)
        return Behaviors.same()

    if is_durable:
        return Behaviors.durable_state(initial_state=0, on_command=lambda ctx, _, text: handle(ctx, text), entity_id="late")
    return Behaviors.receive(handle)


@BOTH_KINDS
async def test_timers_in_the_past_fire_immediately(autojump_clock: MockClock, *, is_durable: bool) -> None:
    fired: list[str] = []
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(late_planner(fired, is_durable=is_durable)).tell("plan")
        await anyio.sleep(0.01)
        assert fired == ["ever", "yesterday", "just now", "now"]


def test_timers_in_the_past_fire_immediately_in_a_client() -> None:
    fired: list[str] = []

    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        client.spawn(late_planner(fired)).tell("plan")
        await anyio.sleep(0.01)

    run_node_and_client(scenario)
    assert fired == ["ever", "yesterday", "just now", "now"]
