"""`ShardOwners`: which node has had which shard, so that an invariant can excuse only the shards that a cause has hit."""

from collections import defaultdict
from math import inf
from typing import Any

import trio

from casty_trio._base.interfaces.events import ActorStarted, Event, ShardHomeChanged
from casty_trio._cluster.singletons.singleton import SingletonInstance
from tests.helpers.fault_plans.nodes import Change
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.sim.options.actor_type import ActorType


class ShardOwners(Invariant):
    """Follows the shards of a type, as their owners see them. It checks nothing.

    A singleton counts as the shard 0, and belongs to the node that has last started it.
    """

    def __init__(self, actor_type: ActorType) -> None:
        self._type = actor_type
        self._until = defaultdict[str, dict[int, float]](dict)  # by node and shard; infinite while the node has the shard
        self._last_shards = defaultdict[str, set[int]](set)

    def on_event(self, life: Life, event: Event) -> None:
        match event:
            case ShardHomeChanged(shard_type=self._type.name):
                self._set(life.node, event.shard, is_owner=event.home is not None and event.home.uid == life.runtime.uid)
            case ActorStarted() if self._is_singleton(event.ref):
                for node in self.observer.nodes.names:
                    self._set(node, 0, is_owner=node == life.node)

    def _is_singleton(self, ref: Any) -> bool:
        return isinstance(ref.cell.policy, SingletonInstance) and ref.path.split("/")[1] == self._type.name

    def _set(self, node: str, shard: int, *, is_owner: bool) -> None:
        if is_owner:
            self._last_shards[node].add(shard)
            self._until[node][shard] = inf
        elif shard in self._last_shards[node]:
            self._last_shards[node].remove(shard)
            self._until[node][shard] = trio.current_time()

    def on_change(self, node: str, change: Change) -> None:
        if change == "ended":
            self._until[node] |= dict.fromkeys(self._last_shards[node], trio.current_time())
        elif change == "started":
            self._last_shards[node].clear()

    def shards_of(self, node: str) -> set[int]:
        """The shards that a node has. After its end, they are those that it has not handed off."""
        return self._last_shards[node]

    def has_had(self, node: str, shard: int, since: float) -> bool:
        """Whether a node has had a shard at the time ``since``, or later."""
        return self._until[node].get(shard, -inf) >= since
