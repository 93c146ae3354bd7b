"""Clients of a node that is restarted several times, with many seeds."""

from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import ActorStoppedError, AskTimeoutError, MailboxFullError, OutcomeUnknownError
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.long_cases import long_after
from tests.sim.shop import NAME, PORT, Ctx, assert_no_message_lost, entity_request, make_client, running_tasks, small_link

ASK_ERRORS = (ActorStoppedError, AskTimeoutError, MailboxFullError, OutcomeUnknownError)
"""Errors of asks while the node leaves or is killed, or the client is overloaded."""


@dataclass(frozen=True)
class Note:
    """A numbered message."""

    sender: int
    number: int
    ballast: bytes


@dataclass(frozen=True)
class Echo:
    """Asks for its sender and number."""

    sender: int
    number: int
    delay: float
    reply_to: ActorRef[tuple[int, int]]


class Workload:
    """Load of all clients, and the messages that the entities received, in order."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.notes = dict[tuple[str, int], list[int]]()
        self.questions = list[tuple[int, int]]()
        self.asked = 0
        self.replies = 0

    def entity(self, entity_id: str) -> Behavior[Note | Echo]:
        async def receive(ctx: Ctx, message: Note | Echo) -> None:
            if isinstance(message, Note):
                self.notes.setdefault((entity_id, message.sender), []).append(message.number)
            else:
                self.questions.append((message.sender, message.number))
                if message.delay:
                    await trio.sleep(message.delay)
                message.reply_to.tell((message.sender, message.number))

        return Behaviors.receive(receive)

    async def node(self) -> None:
        """Run a node six times. Each time it leaves or is killed."""
        rng = self.sim.rng("node")
        for run in range(6):
            with trio.CancelScope() as scope:
                settings: dict[str, Any] = {"settings": small_link(), "env": self.sim.env("node-1"), "insecure": True}
                async with ClusteredActorSystem(NAME, "node-1", PORT, "node-1", **settings) as system:
                    system.spawn(Behaviors.sharded(self.entity, num_shards=7), "witness")
                    await trio.sleep(rng.uniform(0.5, 5) if run < 5 else 60)
                    assert_no_message_lost(system)
                    if rng.random() < 0.5:
                        scope.cancel()
                assert_no_message_lost(system)
            await trio.sleep(rng.choice((0, rng.uniform(0, 3))))

    async def client(self, sender: int) -> None:
        """Send messages and asks for 30 s."""
        rng = self.sim.rng(f"client {sender}")
        number = 0
        async with make_client(self.sim, sender, connect_timeout=60, settings=small_link()) as client:
            ref: ActorRef[ShardEnvelope[Any]] = client.entity_ref("witness", num_shards=7)
            async with trio.open_nursery() as nursery:
                while trio.current_time() < 30:
                    await trio.sleep(rng.choice((0, 0, 0.001, rng.uniform(0, 0.5))))
                    number += 1
                    entity_id = f"entity-{rng.randrange(3)}"
                    if rng.random() < 0.8:
                        ballast = bytes(rng.choice((0, 10, 1_500, rng.randrange(15_000))))
                        ref.tell(ShardEnvelope(entity_id, Note(sender, number, ballast)))
                    else:
                        delay = rng.choice((0, 0, rng.uniform(0, 0.2)))
                        nursery.start_soon(
                            self.ask, client, ref, entity_request(entity_id, Echo, sender, number, delay), (sender, number)
                        )
            assert client.statistics().asks == 0

    async def ask(self, client: ClusterClient, ref: ActorRef[Any], factory: Any, expected: tuple[int, int]) -> None:
        """Send one ask. It must end in time, with its own reply or an expected error."""
        timeout = self.sim.rng("timeouts").choice((0.05, 0.5, 2.0))
        before = trio.current_time()
        self.asked += 1
        try:
            assert await client.ask(ref, factory, timeout=timeout) == expected
            self.replies += 1
        except ASK_ERRORS:
            pass
        assert trio.current_time() - before <= timeout + 1e-9


@pytest.mark.parametrize("seed", long_after(1, range(3)))
def test_message_order_and_ask_timeouts_hold_across_restarts(seed: int) -> None:
    """W5, K2, K4, K5, L3, L4: messages are handled in order and never twice, and no task or connection remains."""

    async def scenario(sim: Simulation) -> Workload:
        workload = Workload(sim)
        sim.network.set_conditions(Conditions(delay=(0.000_1, 0.05), cut=0.5, window=8_192))
        before = running_tasks()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(workload.node)
            for sender in range(4):
                nursery.start_soon(workload.client, sender)
        assert running_tasks() == before
        assert "0 open ends" in repr(sim.network)
        return workload

    workload = simulate(scenario, seed).value
    for numbers in workload.notes.values():
        assert numbers == sorted(set(numbers))
    assert sum(map(len, workload.notes.values())) > 400
    assert len(set(workload.questions)) == len(workload.questions) >= workload.replies
    assert workload.replies > workload.asked / 4
