"""The program in docs/how-to/fence-your-database.md keeps every confirmed deposit when a node is paused."""

import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio.actors import Env
from casty_trio.errors import AskError
from casty_trio.testing import Simulation, simulate
from tests.docs.blocks import blocks
from tests.helpers.internals import entity_home
from tests.helpers.long_cases import long_after

PAGE = Path(__file__).parents[2] / "docs" / "how-to" / "fence-your-database.md"
NODES = ("n1", "n2", "n3")


@pytest.fixture
def bank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The program of the page as a module."""
    [code] = [block.code for block in blocks(PAGE) if "fencing_token" in block.code]
    path = tmp_path / "recipe.py"
    path.write_text(code, encoding="utf-8")
    spec = importlib.util.spec_from_file_location("recipe", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "recipe", module)  # the package looks up its annotations there
    spec.loader.exec_module(module)
    yield module
    module.database.close()


@pytest.mark.parametrize("seed", long_after(1, range(2)))
def test_paused_owner_overwrites_no_confirmed_deposit(seed: int, bank: Any) -> None:
    confirmed: list[int] = []
    systems: dict[str, ClusteredActorSystem] = {}
    accounts: dict[str, ActorRef[ShardEnvelope[Any]]] = {}

    async def node(env: Env, name: str) -> None:
        seeds = [(each, 25520) for each in NODES]
        async with ClusteredActorSystem(
            "bank", name, 25520, name, seed_nodes=seeds, on_downed="rejoin", env=env, insecure=True
        ) as system:
            accounts[name] = system.spawn(Behaviors.sharded(bank.account, num_shards=3), "account")
            systems[name] = system
            await trio.sleep_forever()

    async def deposit(name: str, amount: int) -> None:
        try:
            await systems[name].ask(accounts[name], lambda r: ShardEnvelope("ann", bank.Deposit(amount, r)), timeout=60)
            confirmed.append(amount)
        except AskError:
            pass

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            for name in NODES:
                nursery.start_soon(sim.host(name).run, node)
            await trio.sleep(15)
            await deposit("n1", 100)
            home = entity_home(systems["n1"], "account", "ann")
            assert home is not None
            other = next(name for name in NODES if name != home.node_id)
            nursery.start_soon(deposit, home.node_id, 20)
            await trio.sleep(0.05)
            sim.host(home.node_id).pause()  # between its read and its write
            await trio.sleep(20)
            nursery.start_soon(deposit, other, 5)
            await trio.sleep(0.05)  # the new owner has read the balance, and has not written it yet
            sim.host(home.node_id).resume()
            await trio.sleep(15)
            nursery.cancel_scope.cancel()

    simulate(scenario, seed)
    [(balance,)] = bank.database.execute("SELECT balance FROM accounts")
    assert (confirmed, balance) == ([100, 5], 105)
