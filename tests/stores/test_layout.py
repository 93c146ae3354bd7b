"""The schema and the layout version of the tables, and `state migrate`."""

import fcntl
import io
import sqlite3
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path

import anyio
import psycopg
import pytest
import trio
from psycopg.conninfo import make_conninfo

from casty_trio import ActorSystem, ClusteredActorSystem, Settings
from casty_trio._base.errors import StoreLayoutError
from casty_trio._cli.commands import main
from casty_trio._stores import layout
from casty_trio._stores.records import StateClaim, StateCommit
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import SettingsError, StoreUnavailableError
from casty_trio.settings import ActorSettings
from casty_trio.stores import PostgresStore, StateStore
from tests.durable.engine.accounts import account, deposit
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.outages import timeout_that_fails_after
from tests.stores.conformance import check_state_store
from tests.stores.migrations import add_migration, added_columns, run_sql
from tests.stores.postgres import new_database, query

pytestmark = pytest.mark.anyio

ROLES = count(1)


@pytest.fixture(params=["sqlite", "postgres"])
def location(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The path or the connection string of a store without tables."""
    return str(tmp_path / "state.db") if request.param == "sqlite" else new_database()


ADD_VISITS = (
    "ALTER TABLE casty_entity ADD COLUMN visits integer NOT NULL DEFAULT 0",
    "CREATE INDEX casty_entity_visits ON casty_entity (visits)",
    "UPDATE casty_entity SET visits = visits + 1",
)


async def identity_of(store: StateStore) -> str:
    try:
        return await store.open()
    finally:
        await store.close()


async def open_together(location: str) -> set[str]:
    """Open a store from several nodes at the same time, and return the ids that they get."""
    identities: set[str] = set()

    async def start() -> None:
        identities.add(await identity_of(parse_store(location)))

    async with anyio.create_task_group() as nursery:
        for _ in range(6):
            nursery.start_soon(start)
    return identities


async def add_one(store: StateStore | str) -> int:
    """Start a system, and return the balance of an account after a deposit."""
    async with ActorSystem(store=store) as system:
        return await system.ask(system.spawn(account("ann")), deposit(1), timeout=10)


def new_role(database: str) -> tuple[str, str]:
    """Create a role without rights. Returns its name and its connection string."""
    role = f"role_{next(ROLES)}"
    query(database, f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    return role, make_conninfo(database, user=role)


# --- Migrations -------------------------------------------------------------------------------------------------------


@long_on_asyncio
async def test_nodes_that_start_together_apply_a_migration_once(location: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await add_one(location)
    identity = await identity_of(parse_store(location))
    add_migration(monkeypatch, *ADD_VISITS)
    assert await open_together(location) == {identity}
    assert run_sql(location, "SELECT visits, layout FROM casty_entity, casty_store") == [(1, 2)]
    assert await add_one(location) == 2


@long_on_asyncio
@pytest.mark.parametrize("isolation", ["read committed", "repeatable read", "serializable"])
@pytest.mark.parametrize("schema", ["", "&schema=bank"])
async def test_nodes_that_start_together_create_one_store(isolation: str, schema: str) -> None:
    database = new_database()
    name = query(database, "SELECT current_database()")[0][0]
    query(database, f"ALTER DATABASE {name} SET default_transaction_isolation = '{isolation}'")
    assert len(await open_together(database + schema)) == 1


@long_on_asyncio
async def test_failed_migration_changes_nothing(location: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await add_one(location)
    add_migration(monkeypatch, "DELETE FROM casty_entity", "DROP TABLE missing")
    with pytest.raises((sqlite3.Error, psycopg.Error), match="missing"):
        await identity_of(parse_store(location))
    monkeypatch.undo()
    assert await add_one(location) == 2


@long_on_asyncio
async def test_node_refuses_a_newer_layout(
    location: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    add_migration(monkeypatch, *ADD_VISITS)
    await identity_of(parse_store(location))
    monkeypatch.undo()
    reason = "the tables have layout 2, and this version of casty_trio supports layout 1: update casty_trio"
    async with ActorSystem(store=location, settings=Settings(ActorSettings(grace=0.1))) as system:
        with timeout_that_fails_after(1.75) as timeout, pytest.raises(StoreUnavailableError, match=reason):
            await system.ask(system.spawn(account("ann")), deposit(1), timeout=timeout)
    assert reason in caplog.text
    assert run_sql(location, "SELECT id FROM casty_entity") == []


def test_commands_refuse_a_newer_layout(location: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(("state", "migrate", location)) == 0
    run_sql(location, "UPDATE casty_store SET layout = 9, oldest_layout = 9")
    for command in (("ls",), ("migrate",), ("migrate", "--sql"), ("delete", "/ann")):
        assert main(("state", command[0], location, *command[1:])) == 1
        assert "layout 9" in capsys.readouterr().err


def test_only_the_command_migrate_changes_the_layout(
    location: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    trio.run(add_one, location)
    add_migration(monkeypatch, *ADD_VISITS, compatible=True)
    for command in (("ls",), ("delete", "/ann")):
        assert main(("state", command[0], location, *command[1:])) == 1
        assert "needs layout 2: run `python -m casty_trio state migrate STORE`" in capsys.readouterr().err
    for output in ("now have", "already have"):
        assert main(("state", "migrate", location)) == 0
        assert output in capsys.readouterr().out
    assert run_sql(location, "SELECT visits FROM casty_entity") == [(1,)]


def test_printed_statements_create_and_migrate_the_tables(
    location: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    def script() -> str:
        assert main(("state", "migrate", "--sql", location)) == 0
        return capsys.readouterr().out

    first = script()
    assert script() == first  # the command has created nothing
    assert list(tmp_path.iterdir()) == []
    run_sql(location, first)
    assert script().startswith("-- the tables already have")
    trio.run(add_one, location)
    add_migration(monkeypatch, *ADD_VISITS)
    run_sql(location, script())
    assert run_sql(location, "SELECT visits, layout FROM casty_entity, casty_store") == [(1, 2)]


@long_on_asyncio
async def test_role_that_may_not_create_tables_works_after_an_administrator_has_run_the_script() -> None:
    database = new_database()
    _, restricted = new_role(database)
    store = PostgresStore(restricted, schema="bank")
    with pytest.raises(StoreLayoutError, match=r"may not create or change the tables .* state migrate STORE --sql"):
        await store.open()
    query(database, store.migration_script())
    await check_state_store(lambda: PostgresStore(restricted, schema="bank"))


# --- Upgrades ---------------------------------------------------------------------------------------------------------

ADD_MEMBER = "INSERT INTO casty_member VALUES (1, 'host', 1, 'one', '[]', 1, 5)"
LAYOUTS = "SELECT layout, oldest_layout FROM casty_store"


async def test_earlier_release_works_after_a_compatible_migration(
    location: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """D5: only an incompatible layout makes the store unavailable."""
    identity = await identity_of(parse_store(location))
    add_migration(monkeypatch, *added_columns(location), compatible=True)
    with caplog.at_level("INFO", "casty_trio"):
        await open_together(location)
    assert caplog.messages == ["migrated the store from layout 1 to 2; releases with layout 1 or later can use it"]
    monkeypatch.undo()
    store = parse_store(location)
    assert await store.open_read_only() == await store.open_existing() == identity
    await store.close()
    await check_state_store(lambda: parse_store(location))
    assert run_sql(location, LAYOUTS) == [(2, 1)]


def test_incompatible_migration_is_refused_until_the_nodes_have_stopped(
    location: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """D5: a later release does not lock running nodes out."""

    async def try_beside_a_node() -> None:
        async with ClusteredActorSystem("shop", store=location) as system:
            await system.wait_for(1)
            add_migration(monkeypatch, *ADD_VISITS)
            add_migration(monkeypatch, compatible=True)
            with pytest.raises(StoreLayoutError, match="nodes still use the store"):
                await identity_of(parse_store(location))
            for command in (("migrate",), ("migrate", "--sql")):
                assert await anyio.to_thread.run_sync(main, ("state", *command, location)) == 1
                assert "nodes still use the store" in capsys.readouterr().err

    trio.run(try_beside_a_node)
    assert main(("state", "ls", location)) == 1
    assert "stop all its nodes" in capsys.readouterr().err
    assert main(("state", "migrate", location)) == 0
    assert run_sql(location, LAYOUTS) == [(3, 2)]


@long_on_asyncio
async def test_system_without_heartbeats_cannot_write_to_sqlite_after_an_incompatible_migration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = str(tmp_path / "state.db")
    async with ActorSystem(store=location, settings=Settings(ActorSettings(grace=0.1))) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, deposit(1), timeout=10)
        add_migration(monkeypatch, "UPDATE casty_entity SET state = state")  # changes only rows
        await identity_of(parse_store(location))
        monkeypatch.undo()
        with timeout_that_fails_after(1.75) as timeout, pytest.raises(StoreUnavailableError, match="update casty_trio"):
            await system.ask(ann, deposit(1), timeout=timeout)
    assert run_sql(location, "SELECT revision FROM casty_entity") == [(1,)]


@long_on_asyncio
async def test_system_without_heartbeats_prevents_an_incompatible_migration_of_its_schema(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    database = new_database()
    async with ActorSystem(store=database) as system:
        await system.ask(system.spawn(account("ann")), deposit(1), timeout=10)
        await identity_of(PostgresStore(database, schema="other"))
        add_migration(monkeypatch, *added_columns(database), compatible=True)
        await identity_of(PostgresStore(database))
        add_migration(monkeypatch, *ADD_VISITS)
        await identity_of(PostgresStore(database, schema="other"))
        with pytest.raises(StoreLayoutError, match=r"nodes still use the store.*process ids \d+"):
            await identity_of(PostgresStore(database))
    assert await add_one(database) == 2


@long_on_asyncio
async def test_migration_names_a_long_transaction_and_does_not_queue_behind_it(monkeypatch: pytest.MonkeyPatch) -> None:
    database = new_database()
    await identity_of(PostgresStore(database))

    async def read_without_waiting() -> None:
        while True:
            query(database, "SET lock_timeout = '100ms'; SELECT FROM casty_run")
            await anyio.sleep(0.3)

    with psycopg.connect(database, application_name="pg_dump") as backup:
        backup.execute("SELECT FROM casty_run")
        add_migration(monkeypatch, "ALTER TABLE casty_entity ADD COLUMN added integer", compatible=True)
        await identity_of(PostgresStore(database))
        add_migration(monkeypatch, "ALTER TABLE casty_run ADD COLUMN added integer", compatible=True)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(read_without_waiting)
            with pytest.raises(StoreLayoutError, match=rf"the session {backup.info.backend_pid} \(pg_dump\)"):
                await identity_of(PostgresStore(database))
            tasks.cancel_scope.cancel()
    await identity_of(PostgresStore(database))
    assert run_sql(database, LAYOUTS) == [(3, 1)]


def test_row_of_a_killed_node_does_not_prevent_a_migration(location: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert main(("state", "migrate", location)) == 0
    run_sql(location, ADD_MEMBER)
    add_migration(monkeypatch, *ADD_VISITS)
    monkeypatch.setattr(layout, "INTERVAL", 0)
    assert main(("state", "migrate", location)) == 0


def test_printed_migration_fails_if_a_node_has_started_since(monkeypatch: pytest.MonkeyPatch) -> None:
    database = new_database()
    PostgresStore(database).migrate()
    add_migration(monkeypatch, *ADD_VISITS)
    script = PostgresStore(database).migration_script()
    query(database, ADD_MEMBER)
    with pytest.raises(psycopg.Error, match="nodes still use the store"):
        query(database, script)


def test_copy_refuses_columns_that_it_does_not_know(
    location: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    other = str(tmp_path / "other.db")
    for each in (location, other):
        assert main(("state", "migrate", each)) == 0
    run_sql(location, "UPDATE casty_store SET layout = 2")
    for stores in ((location, other), (other, location)):
        assert main(("state", "copy", *stores)) == 1
        assert "update casty_trio" in capsys.readouterr().err


# --- Readers ----------------------------------------------------------------------------------------------------------


def test_reader_creates_nothing(location: str, tmp_path: Path) -> None:
    for _ in range(2):
        with pytest.raises(StoreLayoutError, match=r"no such file|tables are missing"):
            trio.run(parse_store(location).open_read_only)
    assert list(tmp_path.iterdir()) == []


@long_on_asyncio
async def test_reader_cannot_write(location: str) -> None:
    await add_one(location)
    store = parse_store(location)
    assert await store.open_read_only() == await identity_of(parse_store(location))
    assert await store.read("", "ann") is not None
    with pytest.raises((sqlite3.Error, psycopg.Error), match=r"read-?only"):
        await store.claim([StateClaim("", "ann", 1)])
    await store.close()


@long_on_asyncio
async def test_role_that_may_only_select_can_read() -> None:
    database = new_database()
    await add_one(database)
    role, restricted = new_role(database)
    query(database, f"GRANT USAGE ON SCHEMA casty_trio TO {role}; GRANT SELECT ON ALL TABLES IN SCHEMA casty_trio TO {role}")
    store = PostgresStore(restricted)
    for connect in (store.open_read_only, store.open):  # a system that only follows events uses `open`
        await connect()
        assert await store.read("", "ann") is not None
    await store.close()


# --- Schemas ----------------------------------------------------------------------------------------------------------


@long_on_asyncio
@pytest.mark.parametrize("schema", ["bank", "My Bank.v-2", "select", "casty_bank"])
async def test_store_uses_only_its_schema(schema: str) -> None:
    database = new_database()
    store, claim = PostgresStore(database, schema=schema), StateClaim("cart", "ann", 1)
    await store.open()
    await store.claim([claim])
    assert await store.commit([StateCommit(claim, 1, 1, events=(b"1",), tags=(("tag",),))]) == [True]
    await store.close()
    assert query(database, "SELECT DISTINCT schemaname FROM pg_stat_user_tables") == [(schema,)]


@long_on_asyncio
async def test_stores_in_two_schemas_are_separate(caplog: pytest.LogCaptureFixture) -> None:
    database = new_database()
    assert [await add_one(database + each) for each in ("", "&schema=test", "", "&schema=test")] == [1, 1, 2, 2]
    assert caplog.messages == ["created an empty store in the schema test; other stores are in casty_trio"]


@long_on_asyncio
async def test_new_first_schema_of_the_search_path_does_not_hide_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    database = new_database()
    await add_one(database)
    query(database, "CREATE SCHEMA reports")
    monkeypatch.setenv("PGOPTIONS", "-csearch_path=reports,public")
    assert await add_one(database) == 2


@long_on_asyncio
async def test_node_refuses_to_start_anew_if_the_store_is_in_another_schema() -> None:
    database = new_database()
    await add_one(database)
    query(database, "ALTER SCHEMA casty_trio RENAME TO previous")
    with pytest.raises(StoreLayoutError, match="a store in previous, but none in casty_trio: name the schema"):
        await PostgresStore(database).open()
    assert await add_one(PostgresStore(database, schema="previous")) == 2


@long_on_asyncio
async def test_store_keeps_its_schema_when_another_store_appears() -> None:
    database = new_database()
    store = PostgresStore(database)
    identity = await identity_of(store)
    await identity_of(PostgresStore(database, schema="postgres"))  # the name of the user
    assert await identity_of(store) == await identity_of(store.duplicate()) == identity
    assert await identity_of(PostgresStore(database)) == identity


@pytest.mark.parametrize(
    ("dsn", "shown"),
    [
        ("postgresql://db/bank?schema=a", "host=db dbname=bank schema=a"),
        ("postgresql://db/bank?sslmode=require&schema=a%20b&port=1", "host=db port=1 dbname=bank schema=a b"),
        ("schema = 'a b' host=db", "host=db schema=a b"),
        ("host=db password='x schema=secret' schema=a", "host=db schema=a"),
        ("host=db schema=a password='x schema=secret'", "host=db schema=a"),
        ("host=db password='x schema=secret'", "host=db"),
        ("host=db fallback_application_name=b password='x schema=secret'", "host=db"),
    ],
)
def test_connection_string_may_name_the_schema(dsn: str, shown: str) -> None:
    assert repr(PostgresStore(dsn)) == f"<PostgresStore {shown}>"


@pytest.mark.parametrize(
    "create",
    [
        lambda: PostgresStore("host=db schema=a", schema="b"),
        lambda: PostgresStore("host=db", schema=""),
        lambda: PostgresStore("host=db", schema="a" * 64),
        lambda: PostgresStore("postgresql://db/bank?schema="),
        lambda: PostgresStore("host=db", schema='a"; DROP TABLE b'),
    ],
)
def test_wrong_schema_is_refused(create: Callable[[], object]) -> None:
    with pytest.raises(SettingsError, match="schema"):
        create()


async def test_every_table_has_a_key() -> None:
    """Without one, a table for one row could get two, and a publication would stop its updates."""
    database = new_database()
    await identity_of(PostgresStore(database))
    without_key = "NOT EXISTS (SELECT FROM pg_index WHERE indrelid = relid AND indisprimary)"
    assert query(database, f"SELECT relname FROM pg_stat_user_tables WHERE {without_key}") == []


@long_on_asyncio
async def test_order_of_strings_does_not_depend_on_the_operating_system() -> None:
    database = new_database()
    await identity_of(PostgresStore(database))
    columns = "information_schema.columns WHERE starts_with(table_name, 'casty_') AND table_name <> 'casty_store'"
    assert query(database, f"SELECT DISTINCT collation_name FROM {columns} AND data_type = 'text'") == [("C",)]


async def test_node_waits_for_another_one_that_prepares_a_new_file(tmp_path: Path) -> None:
    """SQLite itself does not wait if two connections turn on its log at the same time."""
    path = tmp_path / "new.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as other, io.FileIO(f"{path}-lock", "a") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        other.execute("BEGIN IMMEDIATE")
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(identity_of, parse_store(path))
            with anyio.move_on_after(0.2):  # the nursery ends the test earlier if the store fails
                await anyio.sleep_forever()
            other.execute("COMMIT")
            fcntl.flock(turn, fcntl.LOCK_UN)
