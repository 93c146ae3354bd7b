"""What only a node of a cluster can do is refused elsewhere."""

from __future__ import annotations

import pytest

from casty_trio import ActorContext, Behavior, Behaviors, Entity, UsageError, Workflow
from casty_trio.model.context import System
from casty_trio.testing import BehaviorTestKit


class Cart(Entity[int]):
    async def count(self) -> int:
        return 0


class Order(Workflow[int, int]):
    async def run(self, argument: int) -> int:
        return argument


@pytest.fixture
def system() -> System:
    """The system that an actor sees in a `BehaviorTestKit`."""
    systems: list[System] = []

    async def setup(context: ActorContext[str]) -> Behavior[str]:
        systems.append(context.system)
        return Behaviors.ignore()

    BehaviorTestKit(Behaviors.setup(setup))
    return systems[0]


def test_system_without_a_cluster_has_no_entities(system: System) -> None:
    with pytest.raises(UsageError, match="has no entities: only a ClusteredActorSystem"):
        system.entity(Cart, "a")


def test_system_without_a_cluster_has_no_history(system: System) -> None:
    with pytest.raises(UsageError, match="has no entities: only a ClusteredActorSystem"):
        system.history(Cart())


def test_system_without_a_cluster_has_no_workflows(system: System) -> None:
    with pytest.raises(UsageError, match="has no workflows: only a ClusteredActorSystem"):
        system.workflow(Order, "a")


def test_system_without_a_cluster_cannot_follow_a_topic(system: System) -> None:
    with pytest.raises(UsageError, match="only a node can follow a topic"):
        system.pubsub.follow("prices", str)
