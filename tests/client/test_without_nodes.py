"""A client with a store starts, and accepts work, while no node runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, Entity, MemoryStore, Queue, SyncClient, Workflow, step
from casty_trio._base.errors import WrongStoreError
from casty_trio.errors import AskTimeoutError, ConnectError, NotConnectedError, StoreUnavailableError, UnknownActorError
from casty_trio.testing import Simulation, simulate
from casty_trio.testing._simulation import SimulatedEnv
from tests.stores.postgres import new_database

pytestmark = pytest.mark.extended

runs: list[str] = []


class Import(Workflow[str, str]):
    @step
    async def load(self, name: str) -> None:
        runs.append(name)

    async def run(self, name: str) -> str:
        await self.load(name)
        return name


class Queued(Import, queue=Queue(limit=1)):
    pass


class Brief(Import, retention=0.1):
    pass


class Counting(Entity[list[int]], num_shards=7):
    async def add(self) -> int:
        self.state.append(1)
        return len(self.state)


class Shop:
    """A store, and a host on which a node can run."""

    def __init__(self, sim: Simulation, nursery: trio.Nursery) -> None:
        self.sim, self.host, self.store = sim, sim.host("node"), MemoryStore()
        self._nursery = nursery

    async def start_node(self, *, serves_after: float = 0.0, **options: Any) -> None:
        async def program(env: SimulatedEnv, _: str) -> None:
            async with ClusteredActorSystem("shop", store=self.store, env=env, **options) as node:
                await trio.sleep(serves_after)
                for cls in (Import, Queued, Brief, Counting):
                    node.serve(cls)
                await node.wait_for(1, timeout=60)
                has_joined.set()
                await self.host.wait_terminated()

        has_joined = trio.Event()
        self._nursery.start_soon(self.host.run, program)
        await has_joined.wait()

    async def stop_node(self, how: str = "terminate") -> None:
        self.host.terminate() if how == "terminate" else self.host.crash(reset=how == "kill")
        await self.host.wait_ended()

    async def leave_traces(self, how: str = "terminate") -> None:
        await self.start_node()
        await self.stop_node(how)

    def client(self, name: str = "shop", **options: Any) -> ClusterClient:
        return ClusterClient(system_name=name, store=self.store, env=self.sim.env("web"), **options)


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(shop: int, **arguments: Any) -> None:
        async def scenario(sim: Simulation) -> None:
            async with trio.open_nursery() as nursery:
                await test(Shop(sim, nursery), **arguments)
                nursery.cancel_scope.cancel()

        simulate(scenario, seed=shop)

    return run


@pytest.fixture
def shop() -> int:
    """The seed, which `simulated` replaces by a `Shop`."""
    runs.clear()
    return 1


@pytest.mark.parametrize("how", ["terminate", "kill", "power off"])
@simulated
async def test_start_without_nodes_runs_once_when_a_node_appears(shop: Shop, how: str) -> None:
    """J12."""
    await shop.leave_traces(how)
    async with shop.client() as client:
        assert (client.members, await client.workflow(Import, "1").start("a")) == ((), True)
        await client.workflow(Import, "1").start("b")
        await shop.start_node()
        assert await client.workflow(Import, "1").result() == "a"
        assert (runs, client.statistics().stored_starts) == (["a"], 2)


@simulated
async def test_stored_starts_keep_their_order_in_a_queue(shop: Shop) -> None:
    await shop.leave_traces()
    async with shop.client() as client:
        for name in "fedcba":
            await client.workflow(Queued, name).start(name)
        await shop.start_node()
        await client.workflow(Queued, "a").result()
    assert runs == list("fedcba")


@simulated
async def test_start_without_nodes_returns_false_if_the_workflow_exists(shop: Shop) -> None:
    await shop.start_node()
    async with shop.client() as client:
        handle = client.workflow(Import, "1")
        await handle.start("a")
        await handle.result()
        await shop.stop_node()
        assert [await handle.start("b"), await handle.start("c", reuse_id=True)] == [False, True]
        await shop.start_node()
        await trio.sleep(5)
    assert runs == ["a", "c"]


@pytest.mark.parametrize("how", ["terminate", "kill", "power off"])
@simulated
async def test_no_start_fails_or_doubles_while_the_only_node_is_replaced(shop: Shop, how: str) -> None:
    """J12. The next node accepts clients before it serves its classes."""
    names: list[str] = []

    async def start(client: ClusterClient, name: str) -> None:
        names.append(name)
        assert await client.workflow(Import, name).start(name)

    async def start_many(client: ClusterClient, tasks: trio.Nursery) -> None:
        while not is_over:
            tasks.start_soon(start, client, str(len(names)))
            await trio.sleep(0.4)

    is_over = False
    await shop.start_node()
    async with shop.client() as client:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(start_many, client, tasks)
            await trio.sleep(2.001)
            await shop.stop_node(how)
            await trio.sleep(20 if how == "power off" else 2)
            await shop.start_node(serves_after=3 if how == "terminate" else 0)
            await trio.sleep(3)
            is_over = True
        assert [await client.workflow(Import, name).result() for name in names] == names
        assert 0 < client.statistics().stored_starts < len(names)
    assert Counter(runs) == Counter(names)


@asynccontextmanager
async def client_that_gets_no_replies(shop: Shop) -> AsyncGenerator[ClusterClient]:
    await shop.start_node()
    async with shop.client() as client:
        shop.sim.network.disturb(lambda way: way == ("node", "web"), lambda usual: replace(usual, stalled=True))
        yield client


@simulated
async def test_start_whose_reply_is_lost_returns_true_and_runs_once(shop: Shop) -> None:
    """J12."""
    async with client_that_gets_no_replies(shop) as client:
        assert await client.workflow(Import, "1").start("a")
        await trio.sleep(5)
    assert runs == ["a"]


@pytest.mark.parametrize(("cls", "reuse_id"), [(Import, True), (Brief, False)])
@simulated
async def test_start_whose_reply_is_lost_is_not_stored_if_it_could_run_twice(shop: Shop, cls: Any, reuse_id: bool) -> None:
    """J12."""
    async with client_that_gets_no_replies(shop) as client:
        with pytest.raises(AskTimeoutError):
            await client.workflow(cls, "1").start("a", reuse_id=reuse_id)
        await trio.sleep(5)
    assert runs == ["a"]


@simulated
async def test_start_fails_immediately_if_the_store_is_away_too(shop: Shop) -> None:
    async def web(env: SimulatedEnv, _: str) -> None:
        async with shop.client() as client:
            host.lose_store()
            with trio.fail_after(1), pytest.raises(StoreUnavailableError, match="no node can start Import/1, and storing"):
                await client.workflow(Import, "1").start("a")

    await shop.leave_traces()
    await (host := shop.sim.host("web")).run(web)


@simulated
async def test_call_of_an_entity_waits_for_the_first_node(shop: Shop) -> None:
    await shop.leave_traces()
    async with shop.client() as client, trio.open_nursery() as tasks:
        with pytest.raises(NotConnectedError):
            await client.entity(Counting, "a", timeout=1).add()
        tasks.start_soon(shop.start_node)
        assert await client.entity(Counting, "a").add() == 1


@simulated
async def test_client_with_contact_points_and_a_secret_stores_starts_too(shop: Shop) -> None:
    await shop.leave_traces()
    async with shop.client(contact_points=[("node", 25520)], secret=bytes(range(32))) as client:
        await client.workflow(Import, "1").start("a")
    await shop.start_node()
    await trio.sleep(5)
    assert runs == ["a"]


@simulated
async def test_wrong_name_or_store_is_refused_without_nodes(shop: Shop) -> None:
    """J12."""
    with pytest.raises(ConnectError, match="has no cluster named 'shop'"):
        await shop.client().__aenter__()
    await shop.leave_traces()
    for options in ({}, {"contact_points": [("node", 25520)], "secret": bytes(range(32))}):
        with pytest.raises(WrongStoreError):
            await shop.client("shopp", **options).__aenter__()


@simulated
async def test_class_that_a_running_cluster_has_never_served_is_refused(shop: Shop) -> None:
    class Forgotten(Import):
        pass

    await shop.start_node()
    async with shop.client() as client:
        with pytest.raises(UnknownActorError, match=r"call system\.serve\(Forgotten\)"):
            await client.workflow(Forgotten, "1").start("a")


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_sync_client_stores_a_start_and_reports_the_missing_node_otherwise(tmp_path: Path, database: str) -> None:
    """J12."""

    async def run_node(*ids: str) -> list[str]:
        async with ClusteredActorSystem("shop", store=store) as node:
            node.serve(Import)
            await node.wait_for(1)
            return [await node.workflow(Import, each).result() for each in ids]

    store = new_database() if database == "postgres" else str(tmp_path / "shop.db")
    anyio.run(run_node)
    with SyncClient(system_name="shop", store=store, connect_timeout=2) as client:
        assert client.workflow(Import, "1").start("a")
        with pytest.raises(ConnectError, match="no node of 'shop' is running"):
            client.workflow(Import, "1").info()
    assert anyio.run(partial(run_node, "1")) == ["a"]
