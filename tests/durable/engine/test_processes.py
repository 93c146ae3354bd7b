"""Durable entities on real processes: all nodes are killed, and the database server is restarted or replaced.

The nodes of each cluster run on Trio, asyncio and uvloop.
"""

import pytest
import trio

from tests.cluster.remote.nodes import until
from tests.durable.engine.processes.clients import Clients
from tests.durable.engine.processes.steps import ENTITIES, NODES, StoreName, open_bank


@pytest.mark.parametrize(
    ("store", "nodes"),
    [
        pytest.param("sqlite", NODES, marks=pytest.mark.long),
        pytest.param("postgres", NODES[:3], marks=pytest.mark.long),
        pytest.param("pgbouncer", NODES[:3], marks=pytest.mark.servers),
        pytest.param("standby", NODES[:3], marks=pytest.mark.servers),
    ],
    ids=["sqlite", "postgres", "pgbouncer", "standby"],
)
async def test_no_confirmed_change_is_lost(store: StoreName, nodes: tuple[str, ...]) -> None:
    """D2, D3, D4, D5: each confirmed deposit is stored once, and each deposit with a failed ask at most once."""
    async with open_bank(store, Clients(ENTITIES), nodes=nodes) as bank:
        assert bank.loops == {"trio", "asyncio", "uvloop"}
        async with bank.clients.load():
            await trio.sleep(2)
            await bank.kill(["n2"])
            if store == "standby":
                await bank.promote_standby(1.0)
            elif store != "sqlite":
                await bank.restart_store(1.0)
            before = bank.clients.confirmations
            await until(lambda: bank.clients.confirmations > before + 100, 30)  # the same nodes continue
        await bank.kill(nodes)
        await bank.clients.check(30)
        assert any(bank.clients.confirmed.values())
