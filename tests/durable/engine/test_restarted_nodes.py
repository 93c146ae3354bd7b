"""A process that starts again takes over from its predecessor in the table of members."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import trio

from casty_trio import ClusteredActorSystem
from casty_trio._cluster.membership.member_table import MemberRow
from casty_trio._stores.sql_store import member_values
from casty_trio.actors import Env
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate


class Machines:
    """Simulated machines whose nodes share a store, and choose free ports unless a test passes one."""

    def __init__(self, sim: Simulation, nursery: trio.Nursery) -> None:
        self.sim = sim
        self.store = MemoryStore()
        self._nursery = nursery

    async def start(self, machine: str, **keywords: Any) -> ClusteredActorSystem:
        """Start a node, and return it when it has joined."""
        send, receive = trio.open_memory_channel[ClusteredActorSystem](1)

        async def program(env: Env, _: str) -> None:
            async with ClusteredActorSystem("shop", env=env, store=self.store, insecure=True, **keywords) as node:
                await send.send(node)
                await trio.sleep_forever()

        self._nursery.start_soon(self.sim.host(machine).run, program)
        return await receive.receive()

    async def kill(self, machine: str) -> None:
        self.sim.host(machine).crash(reset=True)
        await self.sim.host(machine).wait_ended()


@asynccontextmanager
async def open_machines(sim: Simulation) -> AsyncGenerator[Machines]:
    async with trio.open_nursery() as nursery:
        yield Machines(sim, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_marked", [False, True])
def test_node_with_a_free_port_replaces_its_predecessor_without_a_wait(is_marked: bool) -> None:
    """C4: also if it starts so slowly that the row of its predecessor is deleted."""

    async def scenario(sim: Simulation) -> None:
        async with open_machines(sim) as machines:
            survivor = await machines.start("a")
            old = (await machines.start("b")).self_node
            await survivor.wait_for(2)
            await machines.kill("b")
            while is_marked and (await machines.store.members("shop")).row(old.uid):  # noqa: ASYNC110 - virtual time
                await trio.sleep(0.1)

            await machines.start("b")
            await trio.sleep(1)
            assert [member.uid == old.uid for member in survivor.members if member.address == old.address] == [False]

    simulate(scenario, seed=1)


def test_port_of_a_marked_member_is_forgotten_if_no_process_takes_it() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_machines(sim) as machines:
            survivor = await machines.start("a")
            await machines.start("b")
            await machines.kill("b")
            await trio.sleep(17)
            assert [row.uid for row in (await machines.store.members("shop")).rows] == [survivor.self_node.uid]

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("old", "new"),
    [({"port": 50_051}, {}), ({"bind_port": 50_051}, {}), ({"node_id": "ann"}, {"node_id": "bob"})],
    ids=["configured port", "configured bind_port", "other id"],
)
def test_node_leaves_the_port_of_another_crashed_node_free(old: dict[str, Any], new: dict[str, Any]) -> None:
    """C4."""

    async def scenario(sim: Simulation) -> None:
        async with open_machines(sim) as machines:
            await machines.start("a")
            address = (await machines.start("b", **old)).self_node.address
            await machines.kill("b")
            assert (await machines.start("b", **new)).self_node.address != address

    simulate(scenario, seed=1)


def test_node_on_another_machine_with_the_same_host_takes_no_port() -> None:
    """C4: a firewall refuses, too, and the node behind it would be removed."""

    async def scenario(sim: Simulation) -> None:
        async with open_machines(sim) as machines:
            await machines.start("a")
            address = (await machines.start("b", host="b", bind_host="0.0.0.0")).self_node.address
            await machines.kill("b")
            assert (await machines.start("c", host="b", bind_host="0.0.0.0")).self_node.address != address

    simulate(scenario, seed=1)


@pytest.mark.parametrize(("machine", "seconds"), [("a", 3), ("b", 6)])
def test_only_node_waits_less_for_its_predecessor_on_the_same_machine(machine: str, seconds: int) -> None:
    """C11: on another machine, a node with the same address may only have lost the store for a moment."""
    address: dict[str, Any] = {"host": "app", "port": 25_520, "bind_host": "0.0.0.0"}

    async def scenario(sim: Simulation) -> None:
        async with open_machines(sim) as machines:
            await machines.start("a", **address)
            await machines.kill("a")
            killed_at = trio.current_time()
            await machines.start(machine, **address)
            assert seconds <= trio.current_time() - killed_at < seconds + 0.5

    simulate(scenario, seed=1)


def test_earlier_releases_read_only_the_roles_from_a_row_with_a_free_port() -> None:
    row = MemberRow(1, "host", 50_051, "ann", ("web",), listener=2**32 - 5, has_free_port=True)
    assert msgspec.json.decode(member_values(row)[4], type=tuple[str, ...]) == ("web",)
