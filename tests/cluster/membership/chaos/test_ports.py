"""The ports of clusters whose tests run at the same time."""

from tests.cluster.membership.chaos.processes import processes


async def test_two_clusters_with_the_same_seed_get_different_ports() -> None:
    async with processes(3) as one, processes(3) as other:
        assert len({node.port for cluster in (one, other) for node in cluster.nodes.values()}) == 6
