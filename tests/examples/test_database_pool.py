"""The accounts of `examples/guides/database_pool.py`, on a real PostgreSQL server."""

import asyncio

from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import URL

from examples.guides.database_pool import Account, open_node
from tests.stores.postgres import new_database, query

ACCOUNTS = 100


def test_restarted_node_has_each_balance_although_the_accounts_share_two_connections() -> None:
    """S17."""
    database = new_database()
    options = {name: str(value) for name, value in conninfo_to_dict(database).items()}
    url = URL.create("postgresql+asyncpg", options["user"], database=options["dbname"], query={"host": options["host"]})

    async def deposit_on_a_new_node() -> list[int]:
        async with open_node(url.render_as_string()) as node:
            return await asyncio.gather(*(node.proxy(Account, str(number)).deposit(number) for number in range(ACCOUNTS)))

    assert asyncio.run(deposit_on_a_new_node()) == list(range(ACCOUNTS))
    assert asyncio.run(deposit_on_a_new_node()) == [2 * number for number in range(ACCOUNTS)]
    assert query(database, "SELECT count(*) FROM accounts WHERE amount = 2 * owner::integer") == [(ACCOUNTS,)]
