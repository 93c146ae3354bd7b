"""Entities that tell a client on which node they run."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import trio
import trio.testing

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.cluster import AllocationStrategy, ShardHost
from tests.sim.shop import Ctx, Host

SHARDS = 4


@dataclass(frozen=True)
class Where:
    """Requests the name of the node that hosts the entity."""

    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Note:
    """Adds a number to the notes of the entity."""

    number: int


@dataclass(frozen=True)
class Notes:
    """Requests the notes of the entity."""

    reply_to: ActorRef[tuple[int, ...]]


@dataclass(frozen=True)
class NoReply:
    """Gets no reply."""

    reply_to: ActorRef[int]


Question = Where | Note | Notes | NoReply
Desks = ActorRef[ShardEnvelope[Question]]


class FixedAllocation(AllocationStrategy):
    """Allocates each shard to the node whose index, from 0, is in a list. Tests change the list to move shards."""

    def __init__(self, assignments: list[int]) -> None:
        self._assignments = assignments

    def allocate(self, shard: int, hosts: Sequence[ShardHost]) -> ShardHost:
        return next((host for host in hosts if host.node_id == f"node-{self._assignments[shard] + 1}"), hosts[0])

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        current = {shard: host for host in hosts for shard in host.shards}
        return {shard: target for shard in sorted(current) if (target := self.allocate(shard, hosts)) != current[shard]}


def spawn_desks(node: ClusteredActorSystem, assignments: list[int], notes_by_id: dict[str, list[int]]) -> None:
    """Spawn entities that report their node. ``notes_by_id`` contains their notes, which survive a move."""

    def desk(entity_id: str) -> Behavior[Question]:
        notes = notes_by_id.setdefault(entity_id, [])

        def receive(ctx: Ctx, message: Question) -> None:
            match message:
                case Where(reply_to):
                    reply_to.tell(node.node_id)
                case Note(number):
                    notes.append(number)
                case Notes(reply_to):
                    reply_to.tell(tuple(notes))
                case NoReply():
                    pass

        return Behaviors.receive(receive)

    node.spawn(Behaviors.sharded(desk, num_shards=SHARDS, allocation=FixedAllocation(assignments)), "desk")


def to_entity(entity_id: str, make: Callable[..., Any]) -> Callable[[ActorRef[Any]], ShardEnvelope[Any]]:
    return lambda reply_to: ShardEnvelope(entity_id, make(reply_to))


async def wait_for_assignments(client: ClusterClient, assignments: list[int]) -> None:
    """Wait until the client has these shard assignments."""
    expected = [f"node-{index + 1}" for index in assignments]
    while [host and host.node_id for host in dict(client.topology.shard_homes).get("desk", ())] != expected:  # noqa: ASYNC110
        await trio.sleep(0.05)


def contact_of(hosts: list[Host], client: ClusterClient) -> Host:
    link = client._parts.contact.link
    assert link is not None
    return next(host for host in hosts if host.node.node_id == link.peer.node_id)
