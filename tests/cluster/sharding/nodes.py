"""Types of programs that run on one node, members of a cluster, and the coordinator of a sharded type."""

from collections.abc import Awaitable, Callable
from typing import Any

from casty_trio import ClusteredActorSystem
from casty_trio._actors.behaviors.allocation import AllocationStrategy
from casty_trio._cluster.sharding.coordinator import ShardCoordinator
from casty_trio.cluster import LeastShards
from casty_trio.events import Member, MemberStatus
from casty_trio.settings import ShardingSettings
from tests.sim.shop import Carts

Program = Callable[[ClusteredActorSystem, Carts], Awaitable[None]]
Runner = Callable[..., None]


def make_member(uid: int, node_id: str, status: MemberStatus = MemberStatus.UP) -> Member:
    """A member without a role."""
    return Member(uid, "host", 25520, node_id, status=status, up_number=uid)


def make_coordinator(
    me: int = 1, shards: int = 2, role: str = "", strategy: AllocationStrategy | None = None, **settings: Any
) -> ShardCoordinator:
    """The first coordinator of a sharded type, on the member `me`."""
    return ShardCoordinator(me, shards, role, strategy or LeastShards(), ShardingSettings(**settings), 0)
