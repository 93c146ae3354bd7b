"""State machines of sharding on random links (S1 to S4). Each seed is another order of events."""

import random
from collections.abc import Mapping, Sequence

import pytest

from casty_trio.cluster import RendezvousHash, ShardHost
from tests.cluster.sharding.shard_model import LEAVING, Cluster

SEEDS = [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 40))]
REGRESSIONS = {
    "messages wait for an owner that restarts and then crashes": [146, 454, 505],
    "an owner is assigned before it is known as a member": [44, 255, 270, 334, 341, 634],
    "a target handles remaining messages and is removed before the owner knows": [1616],
    "the type stops while its held messages are about to be sent": [845, 2182],
    "the type ends and starts again on the target, and then there is a new coordinator": [2654],
    "an assignment arrives after its type has ended and started again": [1920],
}
REGRESSION_SEEDS = [pytest.param(seed, id=f"{seed}, {failure}") for failure, seeds in REGRESSIONS.items() for seed in seeds]


def check_all_handled(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        for shard, number in node.sent.items():
            assert cluster.handled.get((shard, node.uid), []) == list(range(1, number + 1))


def leave(cluster: Cluster, uid: int) -> None:
    """Let a node hand off its shards, and remove it when it has none."""
    node = cluster.nodes[uid]
    cluster.apply(node, node.region.set_hosts(cluster.now, hosts=False))
    for _ in range(20_000):
        cluster.step()
        if node.region.can_leave and not any(node.held.values()):
            break
    else:
        raise AssertionError(f"node {uid} keeps its shards: {cluster.explain()}")
    cluster.status(uid, LEAVING)
    for _ in range(60):
        cluster.step()
    assert not node.region._owned
    while any(lane[0] == uid or lane[1] == uid for lane in cluster.lanes if lane[2] == "user"):
        cluster.step()
    node.alive = False
    for lane in [lane for lane in cluster.lanes if lane[1] == uid]:
        del cluster.lanes[lane]
    cluster.remove(uid)


@pytest.mark.parametrize("seed", SEEDS)
def test_planned_changes_keep_all_messages_in_order(seed: int) -> None:
    """S2, S1: nodes join and leave, and shards move, while all nodes send messages."""
    cluster = Cluster(random.Random(seed), shards=5)
    for _ in range(3):
        cluster.join()
    for round_ in range(5):
        for _ in range(400):
            cluster.step()
            if cluster.rng.random() < 0.3:
                node = cluster.rng.choice(cluster.living())
                if node.region.hosts:
                    cluster.tell(node, cluster.rng.randrange(cluster.shards))
        if round_ % 2:
            cluster.join()
        elif len(cluster.living()) > 2:
            leave(cluster, cluster.rng.choice(cluster.living()[:2]).uid)
    cluster.settle()
    check_all_handled(cluster)
    assert cluster.moved
    assert not cluster.refused


@pytest.mark.parametrize("seed", [*SEEDS, *REGRESSION_SEEDS])
def test_cluster_recovers_from_crashes_and_broken_connections(seed: int) -> None:  # noqa: C901 - a list of all events
    """S1, S3: messages stay in order, and in the end every shard has one owner."""
    cluster = Cluster(random.Random(seed), shards=5)
    for _ in range(4):
        cluster.join()
    for _ in range(2500):
        cluster.step()
        chance = cluster.rng.random()
        if chance < 0.3:
            cluster.tell(cluster.rng.choice(cluster.with_type() or cluster.living()), cluster.rng.randrange(cluster.shards))
        elif chance < 0.302 and len(cluster.living()) > 2:
            cluster.crash(cluster.rng.choice(cluster.living()).uid)
        elif chance < 0.305 and len(cluster.living()) < 6:
            cluster.join()
        elif chance < 0.32:
            cluster.break_connection()
        elif chance < 0.323:
            node = cluster.rng.choice(cluster.living())
            if not node.open:
                cluster.restart_type(node)
            elif len(cluster.with_type()) > 1:
                cluster.stop_type(node)
    if not cluster.with_type():  # the others have crashed
        cluster.restart_type(cluster.living()[0])
    cluster.settle()
    for node in cluster.with_type():
        for shard in range(cluster.shards):
            cluster.tell(node, shard)
    cluster.settle()
    for node in cluster.with_type():
        for shard in range(cluster.shards):
            assert cluster.handled[shard, node.uid][-1] == node.sent[shard]


class RotatingStrategy(RendezvousHash):
    """Strategy that moves every shard to the next host as soon as it may."""

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        return {shard: hosts[place - 1] for place, host in enumerate(hosts) for shard in host.shards}


@pytest.mark.parametrize("seed", SEEDS)
def test_repeated_moves_are_never_cancelled(seed: int) -> None:
    """S2: a move may start before all regions know that the last one has ended."""
    cluster = Cluster(random.Random(seed), shards=3, strategy=RotatingStrategy(), busy=0.0)
    for _ in range(3):
        cluster.join()
    for _ in range(6_000):
        cluster.step()
        if cluster.rng.random() < 0.1:
            cluster.tell(cluster.rng.choice(cluster.living()), cluster.rng.randrange(cluster.shards))
    assert cluster.cancelled == 0
    assert cluster.moved > 40
