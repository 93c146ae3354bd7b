"""A store belongs to one system, and ``state rename`` gives it to another one."""

import math
import re
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio

from casty_trio import ActorSystem, ClusterClient, ClusteredActorSystem, Entity
from casty_trio._actors.diagnostics import watchdog
from casty_trio._base.env import Env
from casty_trio._base.errors import WrongStoreError
from casty_trio._cli.commands import main
from casty_trio._cluster.membership.member_table import MemberChange, MemberRow
from casty_trio._stores.system_name import rename_system
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio


class Invoice(Entity[int]):
    async def add(self, amount: int) -> int:
        self.state += amount
        return self.state


@pytest.fixture(params=["sqlite", "postgres"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "the shop.db") if request.param == "sqlite" else new_database()


async def add(system_name: str, store: str, amount: int) -> int:
    async with ClusteredActorSystem(system_name, store=store) as system:
        system.serve(Invoice)
        return await system.entity(Invoice, "i1").add(amount)


async def enter(block: ActorSystem | ClusterClient) -> None:
    async with block:
        pass


@pytest.mark.parametrize("first", [ActorSystem, ClusteredActorSystem])
@pytest.mark.parametrize("second", [ActorSystem, ClusteredActorSystem, partial(ClusterClient, None)])
async def test_system_with_another_name_is_refused_at_its_start(
    first: Any, second: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """D16."""
    monkeypatch.setattr(watchdog, "CLUSTERED_LIMIT", math.inf)  # it would log a pause of a busy machine
    store = MemoryStore()
    await enter(first("production", store=store))
    with pytest.raises(WrongStoreError, match="`python -m casty_trio state rename STORE production staging`"):
        async with second("staging", store=store):
            pytest.fail("it has started")
    assert not caplog.records


async def test_one_of_two_systems_that_start_concurrently_gets_a_new_store(place: str) -> None:
    """D16."""
    refused: list[str] = []

    async def start(name: str) -> None:
        try:
            await enter(ActorSystem(name, store=place))
        except WrongStoreError:
            refused.append(name)

    async with anyio.create_task_group() as tasks:
        for name in ("production", "staging"):
            tasks.start_soon(start, name)
    assert len(refused) == 1


def test_command_of_the_error_gives_the_data_to_the_new_name(place: str) -> None:
    trio.run(add, "shop", place, 100)
    with pytest.raises(WrongStoreError) as caught:
        trio.run(add, "market", place, 1)
    [command] = re.findall("`python -m casty_trio (.*)`", str(caught.value))
    for _ in range(2):  # a script may repeat it
        assert main([place if word == "STORE" else word for word in shlex.split(command)]) == 0
    assert trio.run(add, "market", place, 1) == 101
    with pytest.raises(WrongStoreError):
        trio.run(add, "shop", place, 1)


@pytest.mark.parametrize(("old", "new", "error"), [("bank", "market", "belongs to .*'shop'"), ("shop", "a/b", "a/b")])
async def test_rename_refuses_wrong_names(old: str, new: str, error: str) -> None:
    store = MemoryStore()
    await enter(ActorSystem("shop", store=store))
    with pytest.raises(SettingsError, match=error):
        await rename_system(store, old, new)
    await enter(ActorSystem("shop", store=store))


def test_store_is_not_renamed_while_a_node_runs() -> None:
    """D16."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ClusteredActorSystem("shop", store=store, env=sim.env("a")) as node:
            with pytest.raises(SettingsError, match=f"nodes of 'shop' are running .*{node.node_id}.*: stop them"):
                await rename_system(store, "shop", "market")
            assert len((await store.members("shop")).rows) == 1

    simulate(scenario, seed=1)


def test_rows_of_crashed_nodes_do_not_prevent_a_rename() -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        await store.change_members("shop", MemberChange(0, 1, row=MemberRow(7, "a", 1, "crashed", joined=1)))
        await rename_system(store, "shop", "market")
        async with ClusteredActorSystem("market", store=store, env=sim.env("b")) as node:
            assert len(node.members) == 1

    simulate(scenario, seed=1)


def test_node_ends_if_its_store_was_renamed_while_it_was_paused() -> None:
    """D16."""
    store = MemoryStore()

    async def program(env: Env, name: str) -> None:
        with pytest.raises(WrongStoreError):
            async with ClusteredActorSystem("shop", store=store, env=env):
                await trio.sleep(15)

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sim.host("a").run, program)
            await trio.sleep(3)
            sim.host("a").pause()
            await rename_system(store, "shop", "market")
            sim.host("a").resume()
        assert not (await store.members("market")).rows

    simulate(scenario, seed=1)


def test_system_without_a_cluster_notices_a_rename() -> None:
    """D16."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ActorSystem("shop", store=store, env=sim.env("a")):
            await trio.sleep(100)
            await rename_system(store, "shop", "market")
            await trio.sleep(31)

    with pytest.raises(WrongStoreError):
        simulate(scenario, seed=1)


def test_system_ends_if_a_store_that_was_away_at_its_start_has_another_name() -> None:
    """D16."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        await enter(ActorSystem("production", store=store, env=sim.env("a")))
        reach_store = sim.host("b").lose_store()

        async def program(env: Env, name: str) -> None:
            async with ActorSystem("staging", store=store, env=env):
                reach_store()
                await trio.sleep(10)

        with pytest.raises(WrongStoreError):
            await sim.host("b").run(program)

    simulate(scenario, seed=1)
