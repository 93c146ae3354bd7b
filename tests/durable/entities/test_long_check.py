"""While a node checks many stored values, other nodes host their type (W16)."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
import trio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, kept
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate

CHECK_TIME = 8
IDS = "abde"  # two for each shard


class Counting(Actor):
    async def add(self) -> int:
        raise NotImplementedError


def release(amount: type) -> Any:
    """Return a class whose values have no limit. So another ``amount`` makes a node search all of them for one."""

    @dataclass
    class Reading:
        count: int = 0
        limit: amount | None = None  # type: ignore[valid-type] # differs between the releases

    class Meter(Counting):
        reading = kept(Reading, save_every=60)

        async def add(self) -> int:
            self.reading.count += 1
            return self.reading.count

    return Meter


class LargeStore(MemoryStore):
    async def find(self, query: Any) -> Any:
        page = await super().find(query)
        await trio.sleep(CHECK_TIME if len(page.states) > 1 else 0)
        return page


async def start(sim: Simulation, hosts: trio.Nursery, store: MemoryStore, name: str, factory: Any) -> ClusteredActorSystem:
    async def program(env: Any, name: str) -> None:
        async with ClusteredActorSystem("shop", name, env=env, store=store, insecure=True) as node:
            if factory is not None:
                node.spawn(Behaviors.sharded(factory, num_shards=2), "Meter")
            nodes.append(node)
            await sim.host(name).wait_terminated()

    nodes = list[ClusteredActorSystem]()
    hosts.start_soon(sim.host(name).run, program)
    await trio.sleep(2)
    return nodes[0]


async def add(node: ClusteredActorSystem, ids: str, seconds: float = 1) -> list[int]:
    return [await node.proxy(Counting, node.entity_ref("Meter", name), call_timeout=seconds).add() for name in ids]


async def store_with_values(sim: Simulation, factory: Any) -> MemoryStore:
    async with ClusteredActorSystem("shop", "first", env=sim.env("first"), store=(store := LargeStore())) as node:
        node.spawn(Behaviors.sharded(factory, num_shards=2), "Meter")
        await add(node, IDS)
    return store


def test_old_node_serves_all_calls_until_the_check_has_passed() -> None:
    """W16."""

    async def scenario(sim: Simulation) -> None:
        old = release(float)
        store = await store_with_values(sim, old)
        async with trio.open_nursery() as hosts:
            node = await start(sim, hosts, store, "old", old)
            new_node = await start(sim, hosts, store, "new", release(Decimal))
            assert await add(node, IDS) == [2] * 4

            await trio.sleep(CHECK_TIME + 5)
            assert await add(node, IDS) == [3] * 4
            assert new_node.report().type("Meter").running == 2
            hosts.cancel_scope.cancel()

    simulate(scenario, 1)


@pytest.mark.parametrize("other", ["leaves", "hosts nothing"])
def test_tells_wait_for_the_check_if_no_other_node_hosts_the_type(other: str) -> None:
    """W16."""

    async def scenario(sim: Simulation) -> None:
        old = release(float)
        store = await store_with_values(sim, old)
        async with trio.open_nursery() as hosts:
            await start(sim, hosts, store, "old", old if other == "leaves" else None)
            async with ClusterClient(system_name="shop", store=store, env=sim.env("web")) as client:
                new_node = await start(sim, hosts, store, "new", release(Decimal))
                if other == "leaves":
                    sim.host("old").terminate()
                for name in IDS * 10:
                    client.tell(client.proxy(old, name).add)
                    await trio.sleep(0.002)
                await trio.sleep(CHECK_TIME)

            assert await add(new_node, IDS) == [12] * 4
            hosts.cancel_scope.cancel()

    simulate(scenario, 1)


@pytest.mark.parametrize("is_kept", [True, False])
def test_check_of_a_further_class_stops_no_running_actor(is_kept: bool) -> None:
    """A factory's class is checked when its first actor starts. Actors of other classes may have unsaved changes by then."""
    starts = list[str]()

    class Counter(Counting):
        count = kept(int, save_every=60) if is_kept else 0

        async def on_start(self) -> None:
            starts.append(self.ctx.id)

        async def add(self) -> int:
            self.count += 1
            return self.count

    def choose(meter: Any) -> Any:
        def factory(name: str) -> Behavior[Call[Counting]]:
            return Behaviors.of(meter if name in IDS else Counter)

        return factory

    async def scenario(sim: Simulation) -> None:
        store = await store_with_values(sim, choose(release(float)))
        async with trio.open_nursery() as hosts:
            node = await start(sim, hosts, store, "one", factory := choose(release(Decimal)))
            await start(sim, hosts, store, "two", factory)
            assert await add(node, "1245") == [1] * 4
            await add(node, "a", seconds=30)
            assert await add(node, "1245") == [2] * 4
            hosts.cancel_scope.cancel()

    simulate(scenario, 1)
    assert starts == list("1245")
