"""Five processes of ``python -m casty_trio node`` that know only their store, with the default settings."""

import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._cli.commands import main
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio._cluster.membership.member_table import MemberTable
from casty_trio._stores.store_urls import parse_store
from tests.cli.program import Count
from tests.cluster.remote.nodes import until
from tests.stores.postgres import new_database, postgres_server

ROOT: Final = Path(__file__).parents[3]
ENTITIES: Final = 30

TAKE_OVER: Final = 15.0
"""Seconds in which the last node has to reply for all entities."""


class Cluster:
    """The processes of the nodes, and a client.

    Attributes:
        processes: the running nodes, by their ids.
        counts: the last reply of each entity.
    """

    client: ClusterClient

    def __init__(self, store: str) -> None:
        self.store = store
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.started: list[subprocess.Popen[str]] = []
        self.counts = [0] * ENTITIES

    async def start(self, count: int) -> None:
        """Start nodes concurrently, and wait until they have printed their ids. They run on each event loop in turn."""
        command = [sys.executable, "-m", "casty_trio", "node", "tests.cli.program:spawn_many_counters"]
        command += ["--system", "shop", "--store", self.store, "--frozen-after", "inf"]
        for _ in range(count):
            loop = ["--loop", LOOPS[len(self.started) % len(LOOPS)]]
            self.started.append(subprocess.Popen(command + loop, cwd=ROOT, stdout=subprocess.PIPE, text=True))  # noqa: ASYNC220 - quick
        for process in self.started[-count:]:
            assert process.stdout is not None
            line = await trio.to_thread.run_sync(process.stdout.readline, abandon_on_cancel=True)
            self.processes[line.split()[0]] = process

    def kill(self, *node_ids: str) -> None:
        for node_id in node_ids:
            self.processes.pop(node_id).kill()

    async def formed(self) -> None:
        """Wait until exactly the running nodes are up in one cluster, which hosts the entities."""

        def is_formed() -> bool:
            topology = self.client.topology
            members = sorted((member.node_id, str(member.status)) for member in topology.members)
            return bool(topology.shard_homes) and members == [(node_id, "up") for node_id in sorted(self.processes)]

        await until(is_formed)

    async def ask_all(self, within: float = 30.0) -> None:
        """Increase each counter, and check that it has continued from its last value."""

        async def ask(number: int) -> None:
            count = await self.client.ask(self.client.entity_ref("counter", str(number)), Count, timeout=within)
            assert count == self.counts[number] + 1
            self.counts[number] = count

        async with trio.open_nursery() as nursery:
            for number in range(ENTITIES):
                nursery.start_soon(ask, number)

    async def table(self) -> MemberTable:
        store = parse_store(self.store)
        await store.open_read_only()
        try:
            return await store.members("shop")
        finally:
            await store.close()

    async def uids(self) -> dict[str, int]:
        return {row.node_id: row.uid for row in (await self.table()).rows}

    def oldest_first(self) -> list[str]:
        return [member.node_id for member in sorted(self.client.topology.members, key=lambda member: member.age)]


@asynccontextmanager
async def five_nodes(store: str) -> AsyncGenerator[Cluster]:
    cluster = Cluster(store)
    try:
        await cluster.start(5)
        async with ClusterClient(system_name="shop", store=store, connect_timeout=30) as cluster.client:
            await cluster.formed()
            await cluster.ask_all()
            yield cluster
    finally:
        for process in cluster.started:
            with process:
                process.kill()


@pytest.fixture(params=["sqlite", "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "shop.db") if request.param == "sqlite" else new_database()


@pytest.mark.long
async def test_last_of_five_nodes_replies_after_four_are_killed_together(store: str) -> None:
    async with five_nodes(store) as cluster:
        assert (await cluster.uids()).keys() == cluster.processes.keys()
        cluster.kill(*cluster.oldest_first()[:4])
        await cluster.ask_all(TAKE_OVER)


@pytest.mark.long
async def test_last_of_five_nodes_replies_after_four_are_killed_one_by_one(store: str) -> None:
    async with five_nodes(store) as cluster:
        for node_id in cluster.oldest_first()[:4]:
            cluster.kill(node_id)
            await cluster.ask_all(TAKE_OVER)


@pytest.mark.long
async def test_five_nodes_form_one_cluster_after_all_were_killed(store: str) -> None:
    async with five_nodes(store) as cluster:
        cluster.kill(*cluster.processes)
        await cluster.start(5)
        await cluster.formed()
        await cluster.ask_all()
        assert (await cluster.uids()).keys() == cluster.processes.keys()


async def stop_outside_a_commit(cluster: Cluster, node_id: str) -> None:
    """Stop a node. On SQLite, try again if it has the write lock, because it would block all others."""
    process = cluster.processes[node_id]
    process.send_signal(signal.SIGSTOP)
    await trio.sleep(0.1)
    before = (await cluster.table()).rows
    await trio.sleep(2)
    if (await cluster.table()).rows == before:
        process.send_signal(signal.SIGCONT)
        await trio.sleep(2)
        await stop_outside_a_commit(cluster, node_id)


@pytest.mark.long
@pytest.mark.timeout(180)
async def test_node_that_is_stopped_for_a_minute_removes_nobody(store: str) -> None:
    async with five_nodes(store) as cluster:
        stopped, others = cluster.oldest_first()[0], await cluster.uids()
        previous_uid = others.pop(stopped)
        await stop_outside_a_commit(cluster, stopped)
        end = trio.current_time() + 60
        await cluster.ask_all()
        await trio.sleep_until(end)
        assert await cluster.uids() == others
        cluster.processes[stopped].send_signal(signal.SIGCONT)
        await cluster.formed()
        await cluster.ask_all()
        after = await cluster.uids()
        assert after.pop(stopped) != previous_uid
        assert after == others


@pytest.mark.long
async def test_restart_of_the_database_removes_nobody() -> None:
    with postgres_server(fsync=False) as server:
        async with five_nodes(server.get_uri()) as cluster:
            before = await cluster.uids()
            for pause in (0, 15):
                await trio.to_thread.run_sync(server.stop)
                await trio.sleep(pause)
                await trio.to_thread.run_sync(server.ensure_postgres_running)
                await cluster.ask_all()
                await trio.sleep(8)  # longer than it takes to notice that a counter stands still
                assert await cluster.uids() == before


@pytest.mark.long
async def test_no_ask_fails_while_the_command_replaces_the_secret(store: str) -> None:
    async def rotate() -> None:
        assert await trio.to_thread.run_sync(main, ["state", "rotate-secret", store, "--system", "shop"]) == 0
        await cluster.start(1)
        await cluster.formed()
        nursery.cancel_scope.cancel()

    async with five_nodes(store) as cluster:
        [old] = (await cluster.table()).secrets
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rotate)
            while True:
                await cluster.ask_all()
                await trio.sleep(0.1)
        [new] = (await cluster.table()).secrets
        assert new != old
