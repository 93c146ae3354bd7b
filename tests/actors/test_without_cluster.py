"""What only a node of a cluster can do is refused elsewhere."""

from __future__ import annotations

import pytest

from casty_trio import ActorSystem, Entity, Workflow
from casty_trio.errors import UsageError


class Cart(Entity[int]):
    async def count(self) -> int:
        return 0


class Order(Workflow[int, int]):
    async def run(self, argument: int) -> int:
        return argument


def test_system_without_a_cluster_has_no_entities() -> None:
    with pytest.raises(UsageError, match="has no entities: only a ClusteredActorSystem"):
        ActorSystem("test").entity(Cart, "a")


def test_system_without_a_cluster_has_no_history() -> None:
    with pytest.raises(UsageError, match="has no entities: only a ClusteredActorSystem"):
        ActorSystem("test").history(Cart())


def test_system_without_a_cluster_has_no_workflows() -> None:
    with pytest.raises(UsageError, match="has no workflows: only a ClusteredActorSystem"):
        ActorSystem("test").workflow(Order, "a")


@pytest.mark.parametrize("feature", ["queues", "schedules"])
def test_system_without_a_cluster_has_no_background_jobs(feature: str) -> None:
    with pytest.raises(UsageError, match=f"has no {feature}: only a ClusteredActorSystem"):
        getattr(ActorSystem("test"), feature)
