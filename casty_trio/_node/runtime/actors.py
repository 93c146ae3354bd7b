"""Starts actors that spread over the cluster, and finds entities. `ClusteredActorSystem` describes the methods."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import NoneType
from typing import Any, TypeVar, cast

from casty_trio._actors.behaviors.behavior import Broadcasted, Sharded, Singleton
from casty_trio._actors.behaviors.projection import Projection
from casty_trio._actors.metrics.statistics import RegionState
from casty_trio._base.interfaces.context import Behavior, Mailbox
from casty_trio._base.interfaces.member import Member
from casty_trio._base.refs.entity import check_entity_message
from casty_trio._base.refs.ref import ActorRef
from casty_trio._cluster.broadcast import spawn_broadcasted
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.sharding.service import ShardingService
from casty_trio._cluster.singletons.service import SingletonService
from casty_trio.errors import (
    UnknownActorError,
)

T = TypeVar("T")


class ClusterActors:
    """Spawns a node's top-level actors, sharded types, singletons, projections and broadcasts, and looks up entities."""

    def __init__(self, cluster: ClusterService, sharding: ShardingService, singletons: SingletonService) -> None:
        self._runtime = cluster.runtime
        self._cluster = cluster
        self._sharding = sharding
        self._singletons = singletons

    def spawn(self, behavior: Behavior[Any], name: str | None = None, *, mailbox: Mailbox | None = None) -> ActorRef[Any]:
        """Start a local top-level actor, or this node's part of a sharded type, singleton, projection or broadcast."""
        if issubclass(type(behavior), Sharded):
            return self._spawn_sharded(cast("Sharded[Any]", behavior), name, mailbox)
        if isinstance(behavior, Projection):
            actor = self._runtime.require_persistence().events.projection_actor(name, behavior)
            singleton = Singleton(actor, behavior.role, stop_message=None, message_types=(NoneType,))  # it takes no messages
            return self._singletons.spawn(singleton, name, mailbox, needs_store=True)
        if isinstance(behavior, Broadcasted):
            return spawn_broadcasted(self._cluster, behavior, name, mailbox)
        if isinstance(behavior, Singleton):
            return self._singletons.spawn(behavior, name, mailbox)
        return self._runtime.spawn_cell(behavior, name, mailbox=mailbox).ref

    def _spawn_sharded(self, sharded: Sharded[Any], name: str | None, mailbox: Mailbox | None) -> ActorRef[Any]:
        if sharded.event_retention < math.inf:
            self._runtime.require_persistence()
        ref = self._sharding.spawn(sharded, name, mailbox)
        if self._runtime.persistence is not None and name is not None:
            self._runtime.persistence.events.retain_events(name, sharded.event_retention)
        return ref

    def entity_ref(self, shard_type: str, entity_id: str) -> ActorRef[Any]:
        self._runtime.check_running()
        return self._look_up(shard_type, lambda name: self._sharding.resolve_entity(name, entity_id))

    def shard_homes(self, shard_type: str) -> tuple[Member | None, ...]:
        homes = {shards.name: shards.homes for shards in self._sharding.shard_types()}
        members = self._cluster.members
        return tuple(members[home] if home >= 0 else None for home in self._look_up(shard_type, homes.get))

    def entity_home(self, shard_type: str, entity_id: str) -> Member | None:
        check_entity_message(shard_type, entity_id)
        return self._cluster.by_uid.get(self._look_up(shard_type, lambda name: self._sharding.entity_home(name, entity_id)))

    def region_state(self, shard_type: str) -> RegionState:
        return self._look_up(shard_type, self._sharding.spawned_region).state()

    def _look_up(self, shard_type: str, find: Callable[[str], T | None]) -> T:
        """Return ``find(shard_type)``. Raises `UnknownActorError` if this node has no such sharded type."""
        found = find(shard_type) if isinstance(shard_type, str) else None
        if found is None:
            raise UnknownActorError(
                f"{self._runtime.node_id} has no sharded type {shard_type!r:.300}: spawn it here, too, as a proxy if "
                "it is to route only"
            )
        return found
