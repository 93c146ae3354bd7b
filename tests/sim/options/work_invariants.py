"""The invariant about the work that a kept actor does without messages: its plain timer, its loop or its watch."""

from collections import defaultdict
from typing import Final

import trio

from casty_trio._base.interfaces.events import HandOffAdvanced
from casty_trio._cluster.sharding.entities.hosted_entity import HostedEntity
from casty_trio.events import Event
from tests.helpers.fault_plans.nodes import Change
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.sim.options.actor_type import ActorType
from tests.sim.options.host_invariants import Instances
from tests.sim.options.message_invariants import OnlyDrawnLosses

RESTART_TIME: Final = 1.5
"""Seconds from the stop of a shard's last actor until the actors with work of their own run on its next node."""


class WorkContinues(Invariant):
    """If a rebalance stops a kept actor with work of its own, the actor starts again without a message.

    A crash may lose the notice to start it, so this is checked only in plans without faults.
    """

    name = "S4 own work continues"

    def __init__(self, actor_type: ActorType, instances: Instances, losses: OnlyDrawnLosses, *, has_faults: bool) -> None:
        self._type = actor_type
        self._instances = instances
        self._losses = losses
        self._has_faults = has_faults
        self._stopping = defaultdict[int, list[str]](list)  # the ids by shard
        self._stopped_at: dict[str, float] = {}

    def on_start(self, entity_id: str) -> None:
        """Called when an object has started its work."""
        self._check(entity_id)
        self._stopped_at.pop(entity_id, None)

    def on_event(self, life: Life, event: Event) -> None:
        if not self._type.options.own_work:
            return

        match event:
            case HandOffAdvanced(shard_type=self._type.name, step="flushed") if self._is_rebalance(life):
                ids = [each for each in self._type.ids if self._type.shard_of(each) == event.shard]
                self._stopping[event.shard] = [each for each in ids if self._is_working(life, each)]
            case HandOffAdvanced(shard_type=self._type.name, step="stopped"):
                for entity_id in self._stopping.pop(event.shard, ()):
                    self._type.count_effect("own_work", "busy_shards")
                    if not self._has_faults:
                        self._stopped_at[entity_id] = trio.current_time()

    def _is_rebalance(self, life: Life) -> bool:
        return not self.observer.nodes.is_leaving(life.node) and self.observer.healed_at > trio.current_time()

    def _is_working(self, life: Life, entity_id: str) -> bool:
        """Whether an actor runs its work, and only the move is going to stop it."""
        actor = self._instances.actors.get((life, entity_id))
        if not isinstance(actor, HostedEntity) or entity_id == self._type.broken_id:
            return False
        return actor.paused is None and actor.cell.has_handler and not actor.cell.has_to_stop

    def on_change(self, node: str, change: Change) -> None:
        hosts = [life.node for life in self.observer.living() if self._type.may_host(life)]
        if change == "told to leave" and all(map(self.observer.nodes.is_leaving, hosts)):
            self._stopping.clear()
            self._stopped_at.clear()

    def poll(self) -> None:
        for entity_id in self._stopped_at:
            self._check(entity_id)

    def _check(self, entity_id: str) -> None:
        stopped_at = self._stopped_at.get(entity_id)
        if stopped_at is None or trio.current_time() <= stopped_at + RESTART_TIME:
            return

        # The next node has to load the value first.
        if not self._losses.has_lacked_store(entity_id, since=stopped_at + RESTART_TIME):
            self.fail(f"a rebalance has stopped {self._type.name} {entity_id} at {stopped_at:.3f} s, and its work with it")
