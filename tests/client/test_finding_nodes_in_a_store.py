"""Clients that know only the store of their cluster."""

import threading
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import anyio
import anyio.to_thread
import psycopg
import pytest
import trio
from psycopg.conninfo import make_conninfo

from casty_trio import ActorSystem, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio._stores.member_directory import rotate_secret
from casty_trio.errors import ConnectError, HandshakeError
from casty_trio.settings import ClientSettings
from casty_trio.stores import MemoryStore, StateStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.remote.nodes import until
from tests.durable.engine.accounts import account_entity, deposit
from tests.helpers.internals import access_statistics
from tests.stores.postgres import new_database

Store = StateStore | str | Path


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    if request.param == "postgres":
        return new_database()
    return MemoryStore() if request.param == "memory" else tmp_path / "shop.db"


async def run_node(store: Store, started: threading.Event, ended: threading.Event) -> None:
    async with ClusteredActorSystem("shop", store=store) as node:
        node.spawn(Behaviors.sharded(account_entity, num_shards=2), "account")
        await node.wait_for(1)
        started.set()
        await trio.to_thread.run_sync(ended.wait)


@asynccontextmanager
async def node_in_thread(store: Store) -> AsyncGenerator[None]:
    started, ended = threading.Event(), threading.Event()
    thread = threading.Thread(target=trio.run, args=(run_node, store, started, ended))
    thread.start()
    try:
        assert await anyio.to_thread.run_sync(started.wait, 30)
        yield
    finally:
        ended.set()
        await anyio.to_thread.run_sync(thread.join)


@pytest.mark.anyio
async def test_client_finds_a_node_that_has_restarted_on_another_port(store: Store) -> None:
    async with AsyncExitStack() as stack:
        async with node_in_thread(store):
            client = await stack.enter_async_context(ClusterClient(system_name="shop", store=store))
            ann = client.entity_ref("account", "ann")
            assert await client.ask(ann, deposit(1)) == 1
        async with node_in_thread(store):
            assert await client.ask(ann, deposit(1), timeout=30) == 2


async def test_client_only_reads_the_database_and_keeps_no_connection() -> None:
    dsn = new_database()
    with psycopg.connect(dsn, autocommit=True) as server:
        server.execute("CREATE ROLE reader LOGIN IN ROLE pg_read_all_data")
        as_reader = make_conninfo(dsn, user="reader")
        async with node_in_thread(dsn), ClusterClient(system_name="shop", store=as_reader):
            await until(lambda: not server.execute("SELECT FROM pg_stat_activity WHERE usename = 'reader'").rowcount, 5)


@pytest.mark.anyio
async def test_client_names_a_missing_file_and_does_not_create_it(tmp_path: Path) -> None:
    with pytest.raises(ConnectError, match=r"shop\.db: there is no such file"):
        await ClusterClient(system_name="shop", store=tmp_path / "shop.db", connect_timeout=1).__aenter__()
    assert [path async for path in anyio.Path(tmp_path).iterdir()] == []


@pytest.mark.parametrize(
    ("previous", "reason"),
    [(ActorSystem, "has no cluster named 'shop'"), (ClusteredActorSystem, "no node of 'shop' is running")],
)
def test_client_names_the_reason_why_the_store_has_no_node(previous: type[ActorSystem], reason: str) -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with previous("shop", store=store, env=sim.env("a")):
            pass
        settings = ClientSettings(needs_node=previous is ClusteredActorSystem)
        with pytest.raises(ConnectError, match=reason):
            await ClusterClient(system_name="shop", store=store, settings=settings, env=sim.env("client")).__aenter__()

    simulate(scenario, seed=1)


def test_client_with_contact_points_and_a_secret_does_not_need_its_store() -> None:
    async def scenario(sim: Simulation) -> None:
        secret = bytes(range(32))
        async with ClusteredActorSystem("shop", secret=secret, env=sim.env("a")) as node:
            contacts = [node.self_node.address]
            async with ClusterClient(contacts, "shop", secret=secret, store="missing.db", env=sim.env("client")) as client:
                assert len(client.topology.members) == 1

    simulate(scenario, seed=1)


def test_client_waits_for_the_first_node() -> None:
    async def connect(sim: Simulation, store: MemoryStore) -> None:
        async with ClusterClient(system_name="shop", store=store, env=sim.env("client")) as client:
            assert len(client.topology.members) == 1

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connect, sim, store)
            await trio.sleep(3)
            async with ClusteredActorSystem("shop", store=store, env=sim.env("a")):
                await trio.sleep(3)

    simulate(scenario, seed=1)


def test_client_reads_the_new_secret_for_a_direct_connection_and_causes_no_warning(caplog) -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        first, second = (ClusteredActorSystem("shop", store=store, env=sim.env(name)) for name in "ab")
        async with first, ClusterClient(system_name="shop", store=store, env=sim.env("client")) as client:
            await rotate_secret(store, "shop", bytes(range(32)).hex())
            async with second:
                for node in (first, second):
                    node.spawn(Behaviors.sharded(account_entity, num_shards=2), "account")
                await first.wait_for(2)
                await trio.sleep(3)
                for number in range(8):
                    await client.ask(client.entity_ref("account", str(number)), deposit(1))
                assert client.statistics().direct_connections == 1
                assert access_statistics(second).refused == {"closed": 1}

    simulate(scenario, seed=1)
    assert not caplog.records


def test_node_warns_of_a_client_with_a_store_whose_secret_stays_wrong(caplog) -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ClusteredActorSystem("shop", store=store, secret=bytes(range(32)), env=sim.env("a")) as node:
            await node.wait_for(1)
            with pytest.raises(HandshakeError, match="not the stored one"):
                async with ClusterClient(system_name="shop", store=store, env=sim.env("client")):
                    pass
            await until(lambda: "refused a connection" in caplog.text)

    simulate(scenario, seed=1)
    assert "authentication" in caplog.text
