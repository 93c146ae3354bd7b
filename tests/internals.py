"""Access to the internal parts of a system, for tests that need them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from casty_trio._cluster.broadcast import AllMembersRef
from casty_trio._cluster.membership.membership_view import unreachable_pairs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from casty_trio import ActorRef, ActorSystem, ClusteredActorSystem
    from casty_trio._actors.cell import ActorCell
    from casty_trio._actors.runtime import ActorRuntime, MessageCounts
    from casty_trio._cluster.membership.service import ClusterService
    from casty_trio._cluster.remote.node import Node
    from casty_trio._node.runtime.runtime import ClusterRuntime

__all__ = [
    "actors_of",
    "broadcast_ref_of",
    "event_subscribers_of",
    "is_downed",
    "member_of",
    "message_counts",
    "node_of",
    "observations_of",
    "runtime_of",
    "services_of",
]


def runtime_of(system: ActorSystem) -> ActorRuntime:
    """The runtime of all actors of a system."""
    return system._runtime


def actors_of(system: ActorSystem) -> Iterator[ActorCell[Any]]:
    """All actors of a system."""
    return system._runtime._root.descendants()


def message_counts(system: ActorSystem) -> MessageCounts:
    """The exact numbers of messages to the local actors of a system."""
    return system._runtime.count_messages()


def event_subscribers_of(system: ActorSystem) -> list[ActorRef[Any]]:
    """The actors that are subscribed to events, once for each class of events."""
    return [ref for _, ref in system._runtime.event_stream._subscribers.items()]


def services_of(system: ClusteredActorSystem) -> ClusterRuntime:
    """All services of a node."""
    return system._cluster


def node_of(system: ClusteredActorSystem) -> Node:
    """The node, which has the connections to other nodes and to clients."""
    return system._cluster.node


def refuses_connections(system: ClusteredActorSystem) -> bool:
    """Whether the node does not listen any more, because its system stops."""
    return node_of(system).peers.leaving


def member_of(system: ClusteredActorSystem) -> ClusterService:
    """The service that runs the membership of a node."""
    return system._cluster.cluster


def is_downed(system: ClusteredActorSystem) -> bool:
    """Whether the cluster has declared this node down, which ends its block."""
    ended = system._cluster.life_cycle.ended
    return ended is not None and not ended.left


def broadcast_ref_of(system: ClusteredActorSystem, name: str) -> Any:
    """The ref to a broadcasted actor that a node receives in a message."""
    return AllMembersRef(member_of(system), name)


def observations_of(system: ClusteredActorSystem) -> tuple[tuple[int, int], ...]:
    """Pairs of uids from the view of a node: the first member cannot reach the second."""
    view = member_of(system).gossip.view
    return unreachable_pairs(view) if view is not None else ()
