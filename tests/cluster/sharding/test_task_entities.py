"""L17: entities and singletons whose behaviour is a `Behaviors.task`."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, MailboxReceiveChannel, Passivation
from casty_trio.errors import ActorFailedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import PORT, make_node


@dataclass(frozen=True)
class Row:
    number: int
    seconds: float = 0.0
    reply_to: ActorRef[int] | None = None


Written = list[tuple[str, list[int]]]


def writer(written: Written, node: str = "") -> Callable[[str], Behavior[Row]]:
    """Each instance writes all of its rows when the channel has ended."""

    async def run(ctx: ActorContext[Row], mailbox: MailboxReceiveChannel[Row]) -> None:
        numbers: list[int] = []
        async for row in mailbox:
            await trio.sleep(row.seconds)
            numbers.append(row.number)
            if row.reply_to is not None:
                row.reply_to.tell(len(numbers))
        await trio.sleep(1)
        written.append((node, numbers))

    def factory(entity_id: str) -> Behavior[Row]:
        return Behaviors.task(run)

    return factory


def test_messages_that_come_during_a_passivation_go_to_the_next_call() -> None:
    """L17."""
    written = Written()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(writer(written), passivation=Passivation(2.0)), "rows")
            for number in range(12):
                node.entity_ref("rows", "a").tell(Row(number))
                await trio.sleep(number / 3)
            await trio.sleep(10)
            assert len(written) > 2

    simulate(scenario, 1)
    assert [number for _, numbers in written for number in numbers] == [*range(12)]


def test_stored_messages_of_a_durable_actor_are_received() -> None:
    written = Written()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, store=MemoryStore()) as node:

            def on_command(ctx: ActorContext[int], total: int, number: int) -> int:
                node.entity_ref("rows", "a").tell(Row(number))
                return total + 1

            node.spawn(Behaviors.sharded(writer(written)), "rows")
            sender = node.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="sender"))
            for number in range(5):
                sender.tell(number)
                await trio.sleep(number)

    simulate(scenario, 1)
    assert written == [("", [*range(5)])]


def test_handler_timeout_applies_to_each_message_and_not_to_the_wait() -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(writer([]), handler_timeout=2.0), "rows")
            ref: ActorRef[Row] = node.entity_ref("rows", "a")
            for number in range(3):
                ref.tell(Row(number, 1.9))
            await trio.sleep(20)
            assert await node.ask(ref, partial(Row, 3, 0.0)) == 4
            with pytest.raises(ActorFailedError, match="handler_timeout=2 s"):
                await node.ask(ref, partial(Row, 4, math.inf))

    simulate(scenario, 1)


@pytest.mark.parametrize("is_singleton", [False, True])
def test_move_loses_no_message(is_singleton: bool) -> None:
    """L17."""
    written = Written()

    async def scenario(sim: Simulation) -> None:
        async def run_node(number: int, task_status: trio.TaskStatus[ActorRef[Row]]) -> None:
            async with make_node(sim, number, seed_nodes=[("node-1", PORT)]) as node:
                factory = writer(written, f"node-{number}")
                if is_singleton:
                    ref = node.spawn(Behaviors.singleton(factory("")), "rows")
                else:
                    node.spawn(Behaviors.sharded(factory, num_shards=1), "rows")
                    ref = node.entity_ref("rows", "a")
                await node.ask(ref, partial(Row, -number, 0.0), timeout=30)
                task_status.started(ref)
                await trio.sleep(10 if number == 1 else 60)

        async with trio.open_nursery() as nursery:
            await nursery.start(run_node, 1)
            ref = await nursery.start(run_node, 2)
            assert isinstance(ref, ActorRef)
            for number in range(200):
                ref.tell(Row(number, 0.15))
                await trio.sleep(0.1)

    simulate(scenario, 1)
    assert [node for node, _ in written] == ["node-1", "node-2"]
    assert [number for _, numbers in written for number in numbers] == [-1, -2, *range(200)]
