"""Tests with three real nodes. They run in the fixture `nursery`, which pytest-trio cancels after each test."""

from collections.abc import AsyncIterator

import pytest
import trio

from casty_trio import ClusterClient
from examples.nurseries.failover import SYSTEM, RunningNode, count_words, start_cluster, wait_for_counters

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("actor_failures")]


@pytest.fixture
async def nodes(nursery: trio.Nursery) -> dict[str, RunningNode]:
    return await start_cluster(nursery, "n1", "n2", "n3")


@pytest.fixture
async def client(nodes: dict[str, RunningNode]) -> AsyncIterator[ClusterClient]:
    async with ClusterClient([nodes["n1"].address], SYSTEM) as client:
        with trio.fail_after(30):
            await wait_for_counters(client, 3)
        yield client


async def test_another_node_replies_after_a_cancellation(nodes: dict[str, RunningNode], client: ClusterClient) -> None:
    with trio.fail_after(30):
        before = await count_words(client, "one two")
        nodes[before.node].cancel_scope.cancel()
        after = await count_words(client, "one two")
    assert after.words == 2
    assert after.node != before.node


async def test_client_outlives_its_only_contact_point(nodes: dict[str, RunningNode], client: ClusterClient) -> None:
    nodes["n1"].cancel_scope.cancel()
    with trio.fail_after(60):
        await wait_for_counters(client, 2)
        assert (await count_words(client, "hello")).node in {"n2", "n3"}
