"""The ids of remembered entities in the shared data (S6). `tests.sharding.test_remembering_without_store` uses them."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from casty_trio import ClusterClient, Settings
from casty_trio.data.entity_store import SharedEntityStore
from casty_trio.data.replica import Edit, Replica
from casty_trio.errors import NotEnoughNodesError, RequestRefusedError, SettingsError, StaleOwnerError
from casty_trio.model.entity import ShardClaim
from casty_trio.model.shared_data import RESERVED, Entries, EntryId, Level, SharedFlag, ValueChange
from casty_trio.testing import Conditions, Simulation
from tests.cluster.simulated_clusters import Cluster, cluster, run
from tests.data.test_clients import with_client
from tests.internals import services_of
from tests.sim.shop import small_link


class FakeData:
    """The shared data of one node, without a network.

    Attributes:
        edits: the changes of this node.
    """

    largest = 30
    is_receiving = True

    def __init__(self, uid: int) -> None:
        self.replica = Replica(uid, lambda key, field: None)
        self.edits: list[Edit] = []

    def start_sharing(self) -> None:
        pass

    def send_soon(self) -> None:
        pass

    def entries(self, key: str) -> Entries:
        return self.replica.entries(key)

    def change_here(self, change: ValueChange) -> None:
        self.edits += self.replica.change(change, 0)

    @property
    def last_edit(self) -> EntryId:
        return self.replica.author, self.replica.versions.get(self.replica.author, 0)

    def is_member(self, uid: int) -> bool:
        return uid != self.replica.author

    async def catch_up(self, level: Level, timeout: float) -> None:
        await trio.lowlevel.checkpoint()

    async def wait_confirmed(self, write: Level, timeout: float) -> None:
        await trio.lowlevel.checkpoint()


def new_store(data: FakeData) -> SharedEntityStore:
    runtime: Any = SimpleNamespace(all_settings=Settings(), log=None)
    return SharedEntityStore(runtime, cast("Any", data), "cart", 1)


@pytest.mark.parametrize("seed", range(10))
async def test_ids_are_complete_whenever_their_owner_crashes(seed: int) -> None:
    """S6: also if other nodes have only the first of its changes."""
    rng, known = random.Random(seed), set[str]()
    nodes, observer = [FakeData(uid) for uid in (1, 2)], FakeData(3)
    stores, reader = [new_store(data) for data in nodes], new_store(observer)

    def share(owner: FakeData, claim: ShardClaim, expected: set[str]) -> None:
        for edit in owner.edits:
            for data in (*nodes, observer):
                data.replica.receive([edit])
            assert known & expected <= set(reader._read(claim)) <= known | expected
        assert set(reader._read(claim)) == expected
        owner.edits.clear()

    for number in range(1, 20):
        owner, claim = rng.randrange(2), ShardClaim(0, 7, (1, number))
        assert set(await stores[owner].claim(claim)) == known
        share(nodes[owner], claim, known)
        for _ in range(rng.randrange(30)):
            started = {f"{rng.randrange(200)}" for _ in range(rng.randrange(5))} - known
            stopped = {each for each in sorted(known) if rng.random() < 0.1}
            await stores[owner].update(claim, sorted(started), sorted(stopped))
            share(nodes[owner], claim, (known | started) - stopped)
            known = (known | started) - stopped
            assert len(observer.entries(f"{RESERVED}cart/0")) <= 20 + len(known) // 2


async def test_new_owner_waits_while_the_copy_of_another_node_arrives() -> None:
    """S6: however long this takes. Otherwise its first change would delete the ids."""
    former, later = FakeData(1), FakeData(2)
    store = new_store(former)
    await store.claim(ShardClaim(0, 7, (1, 1)))
    await store.update(ShardClaim(0, 7, (1, 1)), ["a"], [])
    waits = iter([False, False, True])

    async def catch_up(level: Level, timeout: float) -> None:
        await trio.lowlevel.checkpoint()
        if not next(waits):
            raise NotEnoughNodesError("the copy has not arrived completely")
        later.replica.receive(former.edits)

    later.catch_up = catch_up  # type: ignore[method-assign] # a slow node
    assert await new_store(later).claim(ShardClaim(0, 7, (1, 2))) == ("a",)


async def test_former_owner_cannot_change_the_ids() -> None:
    """S1: neither before nor after it has received the changes of the next owner."""
    former, later, reader = FakeData(1), FakeData(2), new_store(FakeData(3))
    first, second = new_store(former), new_store(later)
    await first.claim(ShardClaim(0, 7, (1, 1)))
    await second.claim(ShardClaim(0, 7, (1, 2)))
    await second.update(ShardClaim(0, 7, (1, 2)), ["a"], [])
    await first.update(ShardClaim(0, 7, (1, 1)), ["b"], [])
    former.replica.receive(later.edits)
    with pytest.raises(StaleOwnerError, match=r"shard 0 of 'cart' belongs to a later owner than \(1, 1\)"):
        await first.update(ShardClaim(0, 7, (1, 1)), ["c"], [])
    with pytest.raises(StaleOwnerError):
        await first.claim(ShardClaim(0, 7, (1, 1)))
    data = cast("Any", reader)._data
    for edits in (former.edits, later.edits):
        data.replica.receive(edits)
    assert set(reader._read(ShardClaim(0, 7, (1, 3)))) == {"a"}


def test_new_owner_gets_the_changes_that_a_leaving_node_has_not_sent_completely() -> None:
    """S6: another node has them, too."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, link=small_link()) as nodes:
            await nodes.form("n1", "n2", "n3")
            one, two, three = (nodes.systems[name].data.set("numbers", str) for name in ("n1", "n2", "n3"))
            for name, delay in (("n1", 0.002), ("n2", 0.05)):  # n1 answers first
                sim.network.set_conditions(Conditions(rate=100_000, delay=(delay, delay)), between=(name, "n3"))
            for number in range(500):  # more than the connection to n3 can hold
                await two.add(f"{number}".rjust(1_000, "x"), write=1)
            await trio.sleep(0.1)
            assert len(one.value) == 500
            async with trio.open_nursery() as nursery:
                nursery.start_soon(services_of(nodes.systems["n3"]).data.catch_up, "majority", 60.0)
                await trio.sleep(0.1)
                sim.host("n1").terminate()
            assert len(three.value) == 500

    run(scenario)


def test_node_that_is_down_while_it_waits_for_changes_gets_them_when_it_has_joined_again() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, link=small_link(), on_downed="rejoin") as nodes:
            await nodes.form("n1", "n2", "n3")
            for name in ("n1", "n2"):
                sim.network.set_conditions(Conditions(rate=100_000, delay=(0.002, 0.002)), between=(name, "n3"))
            numbers = nodes.systems["n1"].data.set("numbers", str)
            for number in range(500):
                await numbers.add(f"{number}".rjust(1_000, "x"), write=1)
            await trio.sleep(0.1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(services_of(nodes.systems["n3"]).data.catch_up, "majority", 60.0)
                await trio.sleep(1)
                nodes.split(["n3"], ["n1", "n2"])
                await trio.sleep(30)
                nodes.heal(["n3"], ["n1", "n2"])
            assert len(nodes.systems["n3"].data.set("numbers", str).value) == 500

    run(scenario)


def test_programs_cannot_use_the_names_of_remembered_ids() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        name = f"{RESERVED}cart/0"
        for data in (nodes.systems["n1"].data, client.data):
            with pytest.raises(SettingsError, match="name must be a name that does not begin with"):
                data.flag(name)
        with pytest.raises(RequestRefusedError, match="clients cannot use names that begin with"):
            await SharedFlag(client.data._access, name).switch(on=True)
        with pytest.raises(RequestRefusedError, match="clients cannot use names that begin with"):
            await SharedFlag(client.data._access, name).read()

    with_client(scenario)
