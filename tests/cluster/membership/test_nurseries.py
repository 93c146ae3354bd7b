"""The nurseries of a running node: one for each service, in the order of their dependencies."""

import re

from trio.lowlevel import current_task

from casty_trio import ClusteredActorSystem
from casty_trio.stores import MemoryStore


def tasks_by_nursery() -> list[set[str]]:
    """The names of the tasks in each nursery that the current task has opened, the outermost first."""
    nurseries = current_task().child_nurseries[1:]  # the first one belongs to pytest-trio
    return [{re.sub(r".*\((.*)\)", r"\1", task.name) for task in each.child_tasks} for each in nurseries]


async def no_seeds() -> list[tuple[str, int]]:
    return []


async def test_each_service_of_a_node_has_a_nursery_of_its_own() -> None:
    async with ClusteredActorSystem("shop", "127.0.0.1", seed_nodes=no_seeds, store=MemoryStore()):
        assert tasks_by_nursery() == [
            {"asks", "timers", "gate"},
            {"store", "name of the store", "slow store", "stored messages", "failed messages", "old rows", "ended claims"},
            set(),  # the handles of workflows have tasks while callers wait
            {"connections", "circular asks", "history"},
            {"membership"},
            {"discovery"},
            {"table of members"},
            {"services"},
            {"topics"},
            {"barriers"},
            {"shared values", "members for shared values", "stored shared values"},
            {"sharding", "queries"},
            set(),  # singletons have tasks while they move, or hold a lease
            {"outbox"},
            set(),  # schedules have a task once the node serves a workflow
            set(),  # rates have tasks while steps wait
            set(),  # the worker starts once the node serves a workflow
            set(),  # the life cycle has tasks while the node leaves, or joins again
            {"supervisor", "gate"},  # the nursery of the supervisor has the actors
        ]
    assert tasks_by_nursery() == []
