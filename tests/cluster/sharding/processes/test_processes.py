"""A short rolling restart and a crash on three real processes under load."""

import pytest

from tests.cluster.membership.chaos.processes import processes
from tests.cluster.sharding.processes.asking_node import start_asking_node
from tests.cluster.sharding.processes.child import MODULE
from tests.cluster.sharding.processes.steps import Limits, form, kill, restart

QUICK = Limits(
    nodes=3,
    entities=300,
    rate=50.0,
    settings={
        "detector": {"heartbeat": 0.5, "pause": 1.5, "probe_timeout": 0.25},
        "cluster": {"stable_after": 1.0},
        "link": {"handshake_timeout": 3.0, "keep_alive": 1.0, "dead_after": 5.0, "gone_after": 15.0},
    },
)


@pytest.mark.long
async def test_entities_survive_a_rolling_restart_and_a_crash() -> None:
    """S2, S3: no ask fails in the restart, and all entities reply soon after the crash."""
    async with processes(QUICK.nodes, module=MODULE) as cluster:
        await form(cluster, QUICK)
        async with start_asking_node(cluster, QUICK.entities, QUICK.settings) as asker:
            figures = await restart(cluster, asker, QUICK)
            assert figures["failed"] == 0
            await kill(cluster, asker, QUICK, oldest=True)
