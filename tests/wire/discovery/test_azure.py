"""Discovery by a table of Azure Storage, which Azurite serves; on Trio and asyncio."""

from collections.abc import Generator
from typing import Any

import pytest
from azure.data.tables import TableClient

from casty_trio import discovery
from casty_trio._base.env import RealEnv
from casty_trio._base.errors import DiscoveryError
from casty_trio.errors import SettingsError
from tests.wire.discovery.azurite import azure_tables

pytestmark = [pytest.mark.anyio, pytest.mark.servers]

ONE, OTHER = ("10.0.0.1", 25_520), ("fd00::1", 25_521)


class ManualClockEnv(RealEnv):
    """An environment whose monotonic clock is set by a test."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds = 1e6

    def now(self) -> float:
        return self.seconds


@pytest.fixture(scope="module")
def connection_string() -> Generator[str]:
    with azure_tables() as string:
        yield string


@pytest.fixture
def table(connection_string: str, loop_name: str, request: pytest.FixtureRequest) -> dict[str, Any]:
    """Arguments for a table that only this test uses."""
    name = "".join(filter(str.isalnum, request.node.name))[:60]
    return {"connection_string": connection_string, "table": name}


async def test_nodes_announce_and_withdraw_themselves(table: dict[str, Any]) -> None:
    find = discovery.AzureTable("shop", **table)
    await find.announce(*ONE, leads=False)
    await discovery.AzureTable("shop", **table).announce(*OTHER, leads=False)
    await discovery.AzureTable("bank", **table).announce("10.0.0.9", 1, leads=False)
    assert sorted(await find()) == [ONE, OTHER]
    await find.withdraw(*ONE)
    assert await find() == (OTHER,)
    await find.announce(*ONE, leads=False)  # the node starts again in the same process
    assert sorted(await find()) == [ONE, OTHER]


async def test_deleted_row_is_written_again_when_it_is_renewed(table: dict[str, Any]) -> None:
    env = ManualClockEnv()
    find = discovery.AzureTable("shop", env=env, **table)
    await find.announce(*ONE, leads=False)
    TableClient.from_connection_string(table["connection_string"], table["table"]).delete_entity("shop", "10.0.0.1,25520")
    await find.announce(*ONE, leads=False)
    assert await find() == ()  # the next renewal is not due yet
    env.seconds += 60
    await find.announce(*ONE, leads=False)
    assert await find() == (ONE,)


async def test_old_rows_are_ignored_and_the_leader_deletes_them(table: dict[str, Any]) -> None:
    await discovery.AzureTable("shop", **table).announce(*OTHER, leads=False)
    find = discovery.AzureTable("shop", renew_every=1e-6, **table)
    await find.announce(*ONE, leads=False)
    assert await find() == (ONE,)
    rows = TableClient.from_connection_string(table["connection_string"], table["table"])
    assert len(list(rows.list_entities())) == 2
    await find.announce(*ONE, leads=True)
    assert [row["host"] for row in rows.list_entities()] == [ONE[0]]


async def test_read_only_discovery_writes_nothing(table: dict[str, Any]) -> None:
    find = discovery.AzureTable("shop", read_only=True, **table)
    await find.announce(*ONE, leads=True)
    with pytest.raises(DiscoveryError, match=r"the table '\w+' cannot be used: .*not exist"):
        await find()


async def test_connection_string_comes_from_the_environment(table: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SettingsError, match="needs an endpoint, or the variable AZURE_STORAGE_CONNECTION_STRING"):
        discovery.AzureTable("shop")
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", table["connection_string"])
    find = discovery.AzureTable("shop", table=table["table"])
    await find.announce(*ONE, leads=False)
    assert await find() == (ONE,)


@pytest.mark.filterwarnings("ignore:Testing an element's truth value")  # in the library of Azure
async def test_wrong_credentials_are_a_discovery_error(table: dict[str, Any]) -> None:
    wrong = table["connection_string"].replace("AccountKey=E", "AccountKey=F")
    with pytest.raises(DiscoveryError, match="cannot be used"):
        await discovery.AzureTable("shop", connection_string=wrong).announce(*ONE, leads=False)
    with pytest.raises(DiscoveryError, match="cannot be used"):
        await discovery.AzureTable("shop", connection_string="nonsense")()
