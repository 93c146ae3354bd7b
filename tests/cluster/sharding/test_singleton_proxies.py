"""S12: a node routes the messages for a singleton that only other members have registered."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, resource
from casty_trio.errors import UnknownActorError
from casty_trio.testing import Conditions, simulate
from tests.cluster.membership.test_on_both_loops import running_cluster
from tests.helpers.real_processes import until
from tests.node.test_planned_stop_on_both_loops import warnings_in

handled: list[int] = []


@pytest.fixture(autouse=True)
def nothing_handled():
    handled.clear()


class Journal(Actor):
    @resource
    async def _file(self) -> AsyncIterator[None]:
        yield
        await anyio.sleep(1)

    async def add(self, number: int) -> None:
        handled.append(number)

    async def where(self) -> str:
        return self.ctx.cluster.node_id


@asynccontextmanager
async def workers_and_gateway(sim, workers=("w1", "w2", "w3")):
    """Yields the node that has not spawned the journal, and its client."""
    nodes = {}

    async def run_node(env, name):
        seeds = [("w1", 1)]
        async with ClusteredActorSystem("shop", name, 1, name, env=env, seed_nodes=seeds, insecure=True) as nodes[name]:
            if name in workers:
                journal = nodes[name].spawn(Behaviors.singleton(Journal))
                nodes[name].client_receptionist().register_service(journal)
            await sim.host(name).wait_terminated()

    sim.network.set_conditions(Conditions(delay=(0.001, 0.01)))
    async with trio.open_nursery() as hosts:
        for name in (*workers, "gateway"):
            hosts.start_soon(sim.host(name).run, run_node)
            await trio.sleep(1.5)
        async with ClusterClient([("gateway", 1)], "shop", env=sim.env("web")) as client:
            yield nodes["gateway"], client
        hosts.cancel_scope.cancel()


@pytest.mark.parametrize("gateway_spawns_at", [None, 0, 50])
def test_tells_keep_their_order_while_two_workers_leave(gateway_spawns_at):
    """S12. The second worker gives up its claim, and is gone before the third one repeats its own."""

    async def scenario(sim):
        async with workers_and_gateway(sim) as (gateway, client):
            for number in range(150):
                if number == gateway_spawns_at:
                    gateway.spawn(Behaviors.singleton(Journal))
                if number in (10, 40):
                    sim.host("w1" if number == 10 else "w2").terminate()
                client.tell(client.proxy(Journal).add, number)
                await trio.sleep(0.01)
            await trio.sleep(1)

    simulate(scenario, 0)
    assert handled == list(range(150))


def test_call_waits_for_the_next_host_after_a_crash():
    """S8."""

    async def scenario(sim):
        async with workers_and_gateway(sim) as (_, client):
            assert await client.proxy(Journal).where() == "w1"
            sim.host("w1").crash(reset=True)
            await trio.sleep(0.5)
            client.tell(client.proxy(Journal).add, 1)
            assert await client.proxy(Journal, call_timeout=30).where() == "w2"

    simulate(scenario, 0)
    assert handled == [1]


def test_node_warns_of_its_held_tells_and_refuses_calls_when_the_last_worker_has_left(caplog):
    """L4."""

    async def scenario(sim):
        async with workers_and_gateway(sim, ["w1"]) as (_, client):
            sim.host("w1").terminate()
            await trio.sleep(0.5)
            client.tell(client.proxy(Journal).add, 1)
            await trio.sleep(3)
            with pytest.raises(UnknownActorError, match="nothing is exposed"):
                await client.proxy(Journal).where()

    simulate(scenario, 0)
    assert any(line.startswith("gateway: the singleton 'Journal' drops messages (1)") for line in warnings_in(caplog))


@pytest.mark.anyio
async def test_message_by_path_outlasts_the_node_that_has_put_the_singleton_first():
    """S12."""
    async with running_cluster(3) as [first, second, sender]:
        for node in (first, second):
            node.pubsub.put(node.spawn(Behaviors.singleton(Behaviors.receive(add_number)), "numbers"))
        await until(lambda: sender.pubsub.send("/numbers", 0))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(first.leave)
            for number in range(1, 200):
                sender.pubsub.send("/numbers", number)
                await anyio.lowlevel.checkpoint()
        await until(lambda: len(handled) == 200)
    assert handled == list(range(200))


def add_number(ctx, number: int) -> None:
    handled.append(number)
