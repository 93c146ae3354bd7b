"""A database that the store shares with an application: schemas, grants, connection strings and passwords."""

import logging
import socket
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import anyio
import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from casty_trio import ClusterClient, ClusteredActorSystem, Entity
from casty_trio._base.errors import StoreLoginError
from casty_trio._stores.postgres import store as postgres_store
from casty_trio.errors import SettingsError
from casty_trio.leases import PostgresLease
from casty_trio.sql import Outbox, first_time_sync
from casty_trio.stores import PostgresStore
from tests.cluster.remote.nodes import until
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database, pgbouncer, query, shared_server

pytestmark = pytest.mark.anyio


class Visits(Entity[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


class Managed:
    """A new database. Its owner is not a superuser, has the usual search path, and needs a password."""

    def __init__(self) -> None:
        self.admin = new_database()
        name = conninfo_to_dict(self.admin)["dbname"]
        self.owner = f"owner_of_{name}"
        self.stranger = f"stranger_in_{name}"
        rules = shared_server().pgdata / "pg_hba.conf"
        rules.write_text(f"local all {self.owner} scram-sha-256\n{rules.read_text()}")
        query(self.admin, "SELECT pg_reload_conf()")
        query(self.admin, f"CREATE ROLE {self.owner} LOGIN PASSWORD 'first'; CREATE ROLE {self.stranger}")
        query(self.admin, f"ALTER DATABASE {name} OWNER TO {self.owner}")
        self.without_password = make_conninfo(self.admin, user=self.owner)
        self.dsn = make_conninfo(self.without_password, password="first")


@pytest.fixture
def managed() -> Managed:
    return Managed()


async def run_node(store: PostgresStore | str) -> None:
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Visits)
        await system.entity(Visits, "ann").add()


async def use_all_tables(dsn: str) -> None:
    outbox = Outbox(dsn)
    with psycopg.connect(dsn) as connection:
        assert first_time_sync(connection, "call")
        outbox.tell_sync(connection, outbox.entity(Visits, "bob").add)
    assert await PostgresLease("billing", dsn).acquire("n1")
    await run_node(dsn)


# --- Schemas and grants -----------------------------------------------------------------------------------------------


@long_on_asyncio
async def test_autogenerate_of_alembic_proposes_nothing(managed: Managed) -> None:
    await use_all_tables(managed.dsn)
    models = sqlalchemy.MetaData()
    sqlalchemy.Table("orders", models, sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True))
    connect = partial(psycopg.connect, managed.dsn)
    with sqlalchemy.create_engine(
        "postgresql+psycopg://", creator=connect, poolclass=sqlalchemy.NullPool
    ).begin() as session:
        assert [change[0] for change in compare_metadata(MigrationContext.configure(session), models)] == ["add_table"]
        models.create_all(session)
        assert compare_metadata(MigrationContext.configure(session), models) == []


@pytest.mark.servers
async def test_tables_get_their_schemas_through_a_pooler() -> None:
    database = new_database()
    query(database, f"ALTER ROLE postgres IN DATABASE {conninfo_to_dict(database)['dbname']} SET search_path = public")
    with pgbouncer(database) as pooled:
        await use_all_tables(pooled)
    assert set(query(database, "SELECT schemaname FROM pg_stat_user_tables")) == {("casty_calls",), ("casty_trio",)}


@long_on_asyncio
async def test_default_grants_do_not_open_a_new_schema(managed: Managed, caplog: pytest.LogCaptureFixture) -> None:
    query(managed.dsn, f"ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO PUBLIC, {managed.stranger}")
    query(managed.dsn, f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {managed.stranger}")
    await use_all_tables(managed.dsn)
    has_rights = f"has_schema_privilege('{managed.stranger}', schemaname, 'USAGE, CREATE')"
    assert query(managed.admin, f"SELECT DISTINCT {has_rights} FROM pg_stat_user_tables") == [(False,)]
    assert "are open to" not in caplog.text


@long_on_asyncio
async def test_node_warns_once_about_default_grants(managed: Managed, caplog: pytest.LogCaptureFixture) -> None:
    query(managed.dsn, f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {managed.stranger}")
    await run_node(PostgresStore(managed.dsn, schema="public"))
    assert caplog.text.count(f"in the schema public are open to {managed.stranger}.") == 1


@long_on_asyncio
async def test_node_warns_about_public_but_not_a_chosen_role(managed: Managed, caplog: pytest.LogCaptureFixture) -> None:
    PostgresStore(managed.dsn).migrate()
    for right in ("USAGE ON SCHEMA casty_trio", "SELECT ON casty_trio.casty_entity"):
        query(managed.dsn, f"GRANT {right} TO PUBLIC, {managed.stranger}")
    await run_node(managed.dsn)
    assert "are open to PUBLIC." in caplog.text


@long_on_asyncio
async def test_only_the_creation_of_a_store_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    database = new_database()
    with caplog.at_level(logging.INFO):
        for _ in range(2):
            await run_node(database)
    assert caplog.text.count("created an empty store in the schema casty_trio") == 1


async def test_leases_and_stores_may_create_their_schema_concurrently() -> None:
    dsn = f"{new_database()}&schema=Our%20jobs"
    async with anyio.create_task_group() as nursery:
        for holder in "abc":
            nursery.start_soon(PostgresLease("billing", dsn).acquire, holder)
            nursery.start_soon(anyio.to_thread.run_sync, PostgresStore(dsn).migrate)
    assert query(dsn.rpartition("&")[0], "SELECT DISTINCT schemaname FROM pg_stat_user_tables") == [("Our jobs",)]


# --- Connection strings -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("dsn", "error"),
    [
        ("postgresql+asyncpg://ann:word@db/shop?ssl=require", "'ssl'.*sslmode"),
        ("postgresql://ann:word@db:6543/shop?schema=a&pool_size=3", "'pool_size'"),
        ("host=db password=word pgbouncer=true", "'pgbouncer'"),
        ("host=db sslmod=require password=word", "'sslmod'"),
        ("host=db password=two words=x", "The string is not shown"),
        ("host=db client_encoding=LATIN1", "client_encoding"),
        ("host=db options='-c jit=off --statement-timeout=1min'", "statement_timeout"),
        ("host=db options=-csearch_path=staging", "search_path"),
        ("host=db schema=a fallback_application_name=b", "fallback_application_name"),
        ("host=db connect_timeout=0", "connect_timeout"),
        ("host=db1,db2 connect_timeout=31", "connect_timeout .* 1 to 30"),
    ],
)
def test_option_that_would_be_ignored_is_refused_by_name(dsn: str, error: str) -> None:
    with pytest.raises(SettingsError, match=error):
        PostgresStore(dsn)


def test_options_replace_the_defaults_of_the_store() -> None:
    options = {"application_name": "shop", "connect_timeout": "30", "tcp_user_timeout": "99", "options": "-cwork_mem=9MB"}
    with closing(PostgresStore(make_conninfo(new_database(), **options)).connect(read_only=True)) as connection:
        assert options.items() <= connection.driver.info.get_parameters().items()


async def test_connect_timeout_outlasts_the_limit_of_calls_but_not_a_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(postgres_store, "CALL_TIMEOUT", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.move_on_after(0.1) as scope:
        await PostgresStore(f"host=127.0.0.1 port={silent.getsockname()[1]} connect_timeout=30").open()
    assert scope.cancelled_caught
    assert anyio.current_time() < scope.deadline + 20


# --- Passwords --------------------------------------------------------------------------------------------------------


@long_on_asyncio
@pytest.mark.parametrize("password", ["", " password=other"])
@pytest.mark.parametrize("create", [partial(ClusteredActorSystem, "shop"), partial(ClusterClient, system_name="shop")])
async def test_refused_password_fails_the_start(managed: Managed, password: str, create: Callable[..., Any]) -> None:
    with pytest.raises(StoreLoginError, match="check the user and the password"):
        await create(store=managed.without_password + password).__aenter__()


@long_on_asyncio
async def test_running_node_waits_for_a_valid_token(managed: Managed) -> None:
    token = "first"
    store = PostgresStore(managed.without_password, password=lambda: token)
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Visits)
        await system.entity(Visits, "ann").add()
        query(managed.admin, f"ALTER ROLE {managed.owner} PASSWORD 'second'")
        query(managed.admin, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{managed.owner}'")
        await until(lambda: "refuses the login" in str(system.report().store))
        token = "second"
        assert await system.entity(Visits, "ann").add() == 2


async def test_lease_takes_its_password_from_a_function(managed: Managed) -> None:
    assert await PostgresLease("billing", managed.without_password, password=lambda: "first").acquire("n1")


@pytest.mark.parametrize(("dsn", "password"), [("host=db", "word"), ("host=db", run_node), ("host=db password=a", str)])
def test_password_that_cannot_be_used_is_refused(dsn: str, password: Any) -> None:
    with pytest.raises(SettingsError, match="password"):
        PostgresStore(dsn, password=password)


@long_on_asyncio
async def test_store_is_created_on_a_server_without_md5() -> None:
    """A server in FIPS mode refuses that function."""
    database = new_database()
    query(database, "ALTER FUNCTION pg_catalog.md5(text) RENAME TO refused_md5")
    with anyio.fail_after(30):
        async with ClusteredActorSystem("shop", store=database) as system:
            system.serve(Visits)
            assert await system.entity(Visits, "ann").add() == 1
