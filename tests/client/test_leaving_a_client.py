"""Exit and cancellation of a client's block (L3, L12)."""

import math
from contextlib import suppress
from typing import Any

import pytest
import trio
import trio.testing

from casty_trio import ClusterClient, ClusteredActorSystem, Settings, ShardEnvelope
from casty_trio.errors import ConnectError, OutcomeUnknownError, ReconnectTimeoutError, SystemClosedError
from casty_trio.settings import ClientSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.internals import node_of
from tests.helpers.long_cases import long_after
from tests.sim.shop import (
    PORT,
    Carts,
    Fill,
    GetAll,
    Ignore,
    Late,
    Put,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    run_node_and_client,
    running_tasks,
)
from tests.sim.steps import MAX_STEPS, count_lives

# --- Exit -------------------------------------------------------------------------------------------------------------


def test_exit_sends_all_queued_messages() -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            local = open_shop(node)
            async with make_client(sim) as client:
                for number in range(5_000):
                    carts_of(client).tell(ShardEnvelope("a", Put(number)))
            await trio.sleep(1)
            assert await node.ask(local, entity_request("a", GetAll)) == tuple(range(5_000))

    simulate(scenario, 1)


def test_exit_without_an_exception_returns_none() -> None:
    """A notebook prints any other value of a cell that ends with the exit."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim):
            client = make_client(sim)
            await client.__aenter__()
            assert await client.__aexit__(None, None, None) is None

    simulate(scenario, 1)


def test_exit_logs_that_a_large_message_was_not_sent_in_time(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            async with make_client(sim) as client:
                sim.network.set_conditions(Conditions(rate=1e6), between=("client-1", "node-1"))
                carts_of(client).tell(ShardEnvelope("a", Fill(bytes(3_000_000))))

    simulate(scenario, 1)
    assert "the last messages for node-1 may not have arrived" in caplog.text
    assert "bytes were not sent within LinkSettings.close_timeout" in caplog.text


def test_block_raises_the_exception_of_its_body_unchanged() -> None:
    """L12: the same object, without an exception group."""
    error = KeyError("mine")

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            await trio.sleep(1)
            before = running_tasks()
            with pytest.raises(KeyError) as caught:
                async with make_client(sim):
                    raise error
            assert caught.value is error
            await trio.sleep(1)
            assert running_tasks() == before

    simulate(scenario, 1)


def test_asks_of_outside_tasks_end_when_the_block_exits() -> None:
    """L5: they would never get a reply."""
    ended = list[str]()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, trio.open_nursery() as nursery:
            open_shop(node)
            async with make_client(sim) as client:
                carts = carts_of(client)

                async def wait() -> None:
                    try:
                        await client.ask(carts, entity_request("a", Ignore), timeout=math.inf)
                    except (SystemClosedError, OutcomeUnknownError) as error:
                        ended.append(type(error).__name__)

                nursery.start_soon(wait)
                await trio.sleep(1)
            await trio.sleep(1)
            assert len(ended) == 1
            assert client.statistics().asks == 0

    simulate(scenario, 1)


def test_ask_during_the_exit_raises_system_closed_error() -> None:
    """It must not raise `MailboxFullError`."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, trio.open_nursery() as nursery:
            open_shop(node)
            leaving = trio.Event()

            async def ask_late(client: ClusterClient, carts: Carts) -> None:
                await leaving.wait()
                await trio.testing.wait_all_tasks_blocked()  # the actors have stopped, and the connection closes
                with pytest.raises(SystemClosedError, match="cannot be asked now"):
                    await client.ask(carts, entity_request("a", GetAll))

            async with make_client(sim) as client:
                nursery.start_soon(ask_late, client, carts_of(client))
                await trio.sleep(1)
                leaving.set()

    simulate(scenario, 1)


def test_client_that_finds_only_another_cluster_gives_up() -> None:
    """L12: the error is raised without an exception group. Its notes name the node that refused the client."""

    async def scenario(sim: Simulation) -> None:
        async def nodes(running: trio.Event) -> None:
            async with make_node(sim) as node:
                open_shop(node)
                running.set()
                await trio.sleep(1)
            other = ClusteredActorSystem("other", "node-1", PORT, "node-1", env=sim.env("node-1"), insecure=True)
            async with other:
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            running = trio.Event()
            nursery.start_soon(nodes, running)
            await running.wait()
            settings = Settings(client=ClientSettings(reconnect_timeout=20.0))
            with pytest.raises(ReconnectTimeoutError) as caught:
                async with make_client(sim, settings=settings):
                    await trio.sleep(60)
            assert any("node-1" in note and "system" in note for note in caught.value.__notes__)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


# --- Cancellation -----------------------------------------------------------------------------------------------------


async def run_client(sim: Simulation) -> None:
    """Connect, send a message and an ask, and exit."""
    with suppress(ConnectError):
        async with make_client(sim, connect_timeout=0.05) as client:
            carts = carts_of(client)
            carts.tell(ShardEnvelope("a", Put(1)))
            await client.ask(carts, entity_request("a", GetAll))


@pytest.mark.parametrize(
    ("peer", "by"),
    long_after(
        1,
        [("node", "steps"), ("node", "time"), ("silent", "time"), ("none", "time")],
    ),
)
def test_client_can_be_cancelled_at_every_step(peer: str, by: str) -> None:
    """L3 and L12: no task and no connection remains, and the block raises only the cancellation."""

    runs = list[int]()

    async def count(sim: Simulation) -> int:
        await trio.sleep(1)
        return await count_lives(sim, by, run_client, rest=0.1)

    async def scenario(sim: Simulation) -> None:
        if peer == "none":
            runs.append(await count(sim))
        elif peer == "silent":
            async with await sim.env("node-1").listen("node-1", PORT):
                runs.append(await count(sim))
        else:
            async with make_node(sim) as node:
                open_shop(node).tell(ShardEnvelope("a", Put(1)))
                runs.append(await count(sim))
                assert not node_of(node).connections

    result = simulate(scenario, 3)
    assert 20 < runs[0] < MAX_STEPS
    assert result.network.connections > 10 or peer == "none"


def test_cancelled_ask_leaves_nothing_open() -> None:
    async def scenario(sim: Simulation, node: Any, client: ClusterClient, carts: Any) -> None:
        with trio.move_on_after(1) as scope:
            await client.ask(carts, entity_request("a", Late, 1, 3.0))
        assert scope.cancelled_caught
        assert client.statistics().asks == 0
        assert await client.ask(carts, entity_request("a", GetAll)) == ()

    run_node_and_client(scenario)
