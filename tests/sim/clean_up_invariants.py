"""The invariants of `tests.sim.actors` about clean-ups: they have time in a planned stop, and end soon on a downed node."""

from collections import Counter
from collections.abc import Mapping
from math import inf
from typing import Final

import trio

from casty_trio._cluster.membership.gossip import MembershipEnded
from casty_trio.events import Event, LeaseLost
from casty_trio.settings import ActorSettings
from tests.helpers.fault_plans.nodes import Change
from tests.helpers.fault_plans.observer import Life
from tests.helpers.internals import member_of
from tests.sim.call_history import CallInvariant, CleanUp, History, Instance, Loss
from tests.sim.memberships import system_of
from tests.sim.rooms import BOARD, DESKS

TIME_OF_A_LEAVE: Final = 20.0
"""Seconds that the clean-ups of an object have at least, from the start of its stop or of its node's leave."""

TIME_AFTER_A_LOSS: Final = 1.5
"""Seconds that clean-ups have at most, after their node has learned that it is down or has lost the lease."""

TOLERANCE: Final = 0.01


def record_downing(history: History, life: Life) -> None:
    """Record when a node learns that it is down. No event covers all ways in which that happens."""

    def on_ended(ended: MembershipEnded) -> None:
        if not ended.left:
            history.losses[life].append(Loss(trio.current_time(), "membership"))

    member_of(system_of(life)).on_ended.append(on_ended)


def loss_of(history: History, instance: Instance) -> Loss | None:
    """The first loss that has ended the right of an object to run."""
    for loss in history.losses[instance.life]:
        if loss.at >= instance.created_at and (loss.kind == "membership" or instance.target == BOARD):
            return loss
    return None


class NoLostSaves(CallInvariant):
    """In a planned stop, no clean-up is cancelled within the time of a leave. That also holds during faults."""

    name = "S17 no save is lost in a planned stop"

    def __init__(self) -> None:
        self._leaves: dict[Life, float] = {}
        self._figures = Counter[str]()

    def on_change(self, node: str, change: Change) -> None:
        life = self.observer.life_of(node)
        if change == "told to leave" and life is not None:
            self._leaves.setdefault(life, trio.current_time())

    def on_cleaned_up(self, clean_up: CleanUp) -> None:
        instance = clean_up.instance
        may_restart = instance.has_failed and instance.target in DESKS
        if may_restart or loss_of(self.history, instance) is not None:
            return

        if not clean_up.has_saved:
            # A node that is paused or cut off for long may have been replaced, although it has not learned that yet (S18).
            if member_of(system_of(instance.life)).time_until_replaced() <= 0:
                return

            since = min(instance.clean_ups[0].started_at, self._leaves.get(instance.life, inf))
            if trio.current_time() < since + TIME_OF_A_LEAVE - TOLERANCE:
                self.fail(f"{clean_up} is cancelled; its time has started at {since:.3f} s", instance.life.node)
        elif clean_up.seconds > ActorSettings().grace:
            self._figures[f"slow saves in a {clean_up.part}"] += 1
            self._figures[f"slow saves {self._occasion(clean_up)}"] += 1
            self._figures["slow saves of singletons"] += instance.target == BOARD

    def _occasion(self, clean_up: CleanUp) -> str:
        left_at = self._leaves.get(clean_up.instance.life, inf)
        if left_at <= clean_up.started_at:
            return "at the end of the cluster" if left_at > self.history.recovered_at else "in a leave"
        if clean_up.instance.is_passivating:
            return "in a passivation"

        # Desks are not passivated within a run, so only a rebalance stops them on a node that stays.
        return "in a rebalance" if clean_up.instance.target in DESKS else "in other stops"

    def report(self) -> Mapping[str, float]:
        return self._figures


class PromptEnds(CallInvariant):
    """Clean-ups end soon after their node has learned that it is down, or that it has lost the lease."""

    name = "S18 clean-ups end after a loss"

    def __init__(self) -> None:
        self._figures = Counter[str]()

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, LeaseLost):
            self.history.losses[life].append(Loss(trio.current_time(), "lease"))

    def on_cleaned_up(self, clean_up: CleanUp) -> None:
        loss = loss_of(self.history, clean_up.instance)
        if loss is None:
            return

        # A paused node can end nothing, so only the time since its last pause counts.
        node = clean_up.instance.life.node
        seconds = min(trio.current_time() - loss.at, self.observer.undisturbed(node, node))
        if seconds > TIME_AFTER_A_LOSS + TOLERANCE:
            self.fail(f"{clean_up} ends {seconds:.3f} s after the loss of the {loss.kind}", node)

        if not clean_up.has_saved:
            self._figures[f"clean-ups cancelled by a lost {loss.kind}"] += 1
            self._figures["running clean-ups cancelled by a loss"] += clean_up.started_at < loss.at

    def report(self) -> Mapping[str, float]:
        return self._figures


class NoLateSaves(CallInvariant):
    """No object saves after its successor in the same cluster has loaded, unless its node was paused (C6)."""

    name = "L24, S18 no save after the successor has loaded"

    def on_cleaned_up(self, clean_up: CleanUp) -> None:
        instance = clean_up.instance
        node = instance.life.node
        was_paused = self.observer.undisturbed(node, node) < trio.current_time() - instance.created_at
        if was_paused or not clean_up.has_saved:
            return

        instances = self.history.instances
        for later in instances[instances.index(instance) + 1 :]:
            is_successor = later.target == instance.target and later.created_at > instance.created_at
            if is_successor and later.cluster == instance.cluster:
                self.fail(f"{clean_up} saves, but {later.life.node} has had a successor at {later.created_at:.3f} s", node)
