"""The speed of the pages. One node runs all entities, which is the worst case."""

import time
from pathlib import Path

import anyio
import httpx
import pytest

from casty_trio import ClusterClient
from tests.web.dashboard.nodes import TOKEN, running_nodes
from tests.web.dashboard.program import Note

ENTITIES = 100_000
CALLERS = 200


async def start_entities(client: ClusterClient) -> None:
    async def call(first: int) -> None:
        for number in range(first, ENTITIES, CALLERS):
            await client.entity(Note, str(number)).write("tea")

    async with anyio.create_task_group() as callers:
        for first in range(CALLERS):
            callers.start_soon(call, first)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_page_loads_within_a_second_with_100_000_running_entities(tmp_path: Path) -> None:
    with running_nodes(tmp_path, 1) as node, httpx.Client(base_url=node.urls["n1"], trust_env=False) as http:
        http.headers["Authorization"] = f"Bearer {TOKEN}"
        node.portal.call(start_entities, node.client)
        slowest = {}
        for address in ("", "type?name=Note", "entities", "entity?type=Note&id=99999", "actors", "messages", "store"):
            durations = []
            for _ in range(5):
                start = time.perf_counter()
                page = http.get(address)
                durations.append(time.perf_counter() - start)
                assert page.status_code == 200
                assert "did not reply" not in page.text
                assert "cannot be read" not in page.text
            slowest[address] = round(max(durations), 3)
        print(slowest)
        assert "100,000 running entities" in http.get("").text
    assert max(slowest.values()) < 1
