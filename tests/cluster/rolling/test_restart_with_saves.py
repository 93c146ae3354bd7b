"""A real process is replaced by another, while its actors save to PostgreSQL through a small pool."""

import pytest

from casty_trio import ClusterClient
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.rolling.carts import POOL_SIZE, SAVE_SECONDS, Cart
from tests.cluster.rolling.test_rolling_restart import TIMEOUT
from tests.helpers.long_cases import long_after
from tests.stores.postgres import new_database, query

GRACE = 0.2

CARTS = round(6 * GRACE * POOL_SIZE / SAVE_SECONDS)
"""The saves of all carts take six times ``grace``, so even those of a single shard do not fit into it."""


@pytest.mark.parametrize("loop", long_after(1, ["asyncio", "trio"]))
async def test_deploy_loses_no_save_that_waits_for_a_connection(loop: str) -> None:
    """S17. The carts stop when their shards move to the new node, and again when that node ends as the last one."""
    database = new_database()
    query(database, f"CREATE TABLE carts AS SELECT id::text, 0 AS items FROM generate_series(0, {CARTS - 1}) AS id")
    settings = {"actors": {"grace": GRACE}}

    async with processes(2, module="tests.cluster.rolling.carts") as nodes:

        async def add_to_each_cart(contact: str) -> list[int]:
            async with ClusterClient([(child.HOST, nodes.nodes[contact].port)], child.NAME) as client:
                return [await client.proxy(Cart, str(number), call_timeout=TIMEOUT).add() for number in range(CARTS)]

        for name in ("n1", "n2"):
            await nodes.start(name, ["n1"], go=name == "n1", loop=loop, database=database, settings=settings)
        await nodes.agreed("n1", within=TIMEOUT)
        await add_to_each_cart("n1")

        await nodes.say("n2", "go")
        await nodes.agreed("n1", "n2", within=TIMEOUT)
        await add_to_each_cart("n2")

        # These calls meet the leave, so a cart that loads before the previous one has saved would miss an item.
        await nodes.say("n1", "leave")
        assert await add_to_each_cart("n2") == [3] * CARTS, nodes.told()
        await nodes.wait(lambda: "n1" in nodes.ended, TIMEOUT, "n1 to end")

        await nodes.say("n2", "leave")
        await nodes.wait(lambda: "n2" in nodes.ended, TIMEOUT, "n2 to end")
        assert query(database, "SELECT items, count(*) FROM carts GROUP BY items") == [(3, CARTS)], nodes.told()
