"""C10: a client uses only nodes whose heartbeats arrive in its store."""

import shutil
import socket
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, SyncClient
from casty_trio._cli.commands import main
from casty_trio._cluster.membership.member_table import MemberChange
from casty_trio.errors import NotConnectedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.remote.nodes import until
from tests.stores.migrations import run_sql
from tests.stores.postgres import query, with_standby

SECRET = bytes(range(32))
CAUSE = "probably a copy"
COUNTER = "SELECT counter FROM casty_member"


class Visits(Entity[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


async def backup_of(store: MemoryStore) -> MemoryStore:
    """Return a copy of the table of members that is three seconds old."""
    table = await store.members("shop")
    copy = MemoryStore()
    assert await copy.change_members("shop", MemberChange(0, table.cluster, table.secrets, table.rows[0]))
    await trio.sleep(3)
    return copy


def test_client_on_a_copy_waits_for_a_node_on_the_copy() -> None:
    """C10: the call does not reach the original entity."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ClusteredActorSystem("shop", store=store, env=sim.env("original")) as original:
            original.serve(Visits)
            await original.entity(Visits, "ann").add()
            copy = await backup_of(store)
            async with (
                ClusterClient(system_name="shop", store=copy, env=sim.env("client")) as client,
                ClusteredActorSystem("shop", store=copy, env=sim.env("staging")) as staging,
            ):
                staging.serve(Visits)
                assert await client.entity(Visits, "ann", call_timeout=60).add() == 1

    simulate(scenario, seed=1)


@pytest.mark.parametrize("secret", [None, SECRET], ids=["stored contacts", "given contacts"])
def test_client_on_a_copy_names_the_cause_also_during_an_outage(secret: bytes | None) -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ClusteredActorSystem("shop", store=store, secret=secret, env=sim.env("original")) as node:
            node.serve(Visits)
            await node.wait_for(1)
            copy = await backup_of(store)
            contacts = [node.self_node.address] if secret else None
            async with ClusterClient(contacts, "shop", store=copy, secret=secret, env=sim.env("client")) as client:
                outage = patch.object(copy, "members", AsyncMock(side_effect=OSError))
                with outage, pytest.raises(NotConnectedError, match=CAUSE):
                    await client.entity(Visits, "ann").add()

    simulate(scenario, seed=1)


async def test_sync_client_and_commands_name_the_cause(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    store, copy = str(tmp_path / "shop.db"), str(tmp_path / "copy.db")

    def use_copy() -> None:
        with SyncClient(system_name="shop", store=copy) as client, pytest.raises(NotConnectedError, match=CAUSE):
            client.entity(Visits, "ann", call_timeout=1).call(Visits.add)
        capsys.readouterr()
        assert main(["queues", "--system", "shop", "--store", copy, "--timeout", "1"]) != 0
        assert CAUSE in capsys.readouterr().err

    async with ClusteredActorSystem("shop", store=store) as node:
        await node.wait_for(1)
        with closing(sqlite3.connect(store)) as database:
            database.execute("VACUUM INTO ?", [copy])
        shutil.copy(f"{store}-secret", f"{copy}-secret")
        await until(lambda: run_sql(store, COUNTER)[0][0] > run_sql(copy, COUNTER)[0][0] + 1, 20)
        await trio.to_thread.run_sync(use_copy)


async def test_client_connects_although_its_database_does_not_reply() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        database = f"postgresql://shop@127.0.0.1:{silent.getsockname()[1]}/shop"
        async with ClusteredActorSystem("shop", store=MemoryStore(), secret=SECRET) as node:
            await node.wait_for(1)
            contacts = [node.self_node.address]
            async with ClusterClient(contacts, "shop", store=database, secret=SECRET, connect_timeout=2.5) as client:
                assert len(client.topology.members) == 1


async def test_client_connects_through_a_standby_that_lags() -> None:
    with with_standby() as (primary, standby, _):
        store, replica = primary.get_uri(), standby.get_uri()
        async with ClusteredActorSystem("shop", store=store) as node:
            await node.wait_for(1)
            [(position,)] = query(store, "SELECT pg_current_wal_lsn()::text")
            await until(lambda: query(replica, f"SELECT pg_last_wal_replay_lsn() >= '{position}'") == [(True,)], 20)
            query(replica, "SELECT pg_wal_replay_pause()")
            await until(lambda: query(store, COUNTER)[0][0] > query(replica, COUNTER)[0][0] + 1, 20)
            async with ClusterClient(system_name="shop", store=replica) as client:
                assert len(client.topology.members) == 1
