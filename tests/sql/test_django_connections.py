"""A node replaces the broken connections of Django, which would do that only in requests."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

import django.db
import pytest
from asgiref.sync import sync_to_async

from casty_trio import Backoff, ClusteredActorSystem, Entity, Workflow, step
from casty_trio.errors import ActorFailedError
from casty_trio.stores import MemoryStore
from tests.sql.sessions import django_alias
from tests.stores.postgres import new_database, query

pytestmark = pytest.mark.anyio

OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid != pg_backend_pid()"

used: list[Any] = []


def server_process(alias: str) -> int:
    used.append(connection := django.db.connections[alias])
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return int(cursor.fetchone()[0])


class InThread(Workflow[str, int]):
    async def run(self, alias: str) -> int:
        return await self.read(alias)

    @step(attempts=1, on_failure="raise")
    def read(self, alias: str) -> int:
        return server_process(alias)


class OnLoop(Workflow[str, int]):
    async def run(self, alias: str) -> int:
        return await self.read(alias)

    @step(attempts=2, backoff=Backoff(0.01, 0.01), on_failure="raise")
    async def read(self, alias: str) -> int:
        return await sync_to_async(server_process)(alias)  # as `aget` and `acreate` do


class Reader(Entity[None]):
    async def read(self, alias: str) -> int:
        return await sync_to_async(server_process)(alias)


@dataclass
class Site:
    node: ClusteredActorSystem
    database: str
    alias: str

    async def run(self, cls: type[Workflow[str, int]]) -> int:
        handle = self.node.workflow(cls, "1")
        await handle.start(self.alias, reuse_id=True)
        return await handle.result()

    def break_connections(self) -> None:
        assert query(self.database, f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # asgiref needs it


@pytest.fixture
def max_age() -> int | None:
    return None


@pytest.fixture
def database(max_age: int | None) -> Iterator[tuple[str, str]]:
    with django_alias(dsn := new_database(), CONN_MAX_AGE=max_age) as alias:
        yield dsn, alias
        while used:
            connection = used.pop()
            connection.inc_thread_sharing()
            connection.close()


@pytest.fixture
async def site(database: tuple[str, str]) -> AsyncIterator[Site]:
    async with ClusteredActorSystem("site", store=MemoryStore()) as node:
        for cls in (InThread, OnLoop, Reader):
            node.serve(cls)
        yield Site(node, *database)


@pytest.mark.parametrize("cls", [InThread, OnLoop])
async def test_step_replaces_a_broken_connection(site: Site, cls: type[Workflow[str, int]]) -> None:
    first = await site.run(cls)
    assert await site.run(cls) == first
    site.break_connections()
    assert await site.run(cls) != first


async def test_method_replaces_a_broken_connection_after_one_failure(site: Site) -> None:
    reader = site.node.entity(Reader, "1")
    first = await reader.read(site.alias)
    site.break_connections()
    with pytest.raises(ActorFailedError):
        await reader.read(site.alias)
    assert await reader.read(site.alias) != first


@pytest.mark.parametrize("max_age", [0])
async def test_step_closes_its_connection_by_default(site: Site) -> None:
    await site.run(InThread)
    assert [each.connection for each in used] == [None]
