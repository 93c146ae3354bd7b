"""Finds the schema of a store in PostgreSQL, and applies migrations to its tables; see `stores.layout`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from psycopg.errors import InsufficientPrivilege

from casty_trio.errors import StoreLayoutError
from casty_trio.logs import library_logger
from casty_trio.stores.layout import MIGRATE, refuse_unknown_layout
from casty_trio.stores.postgres_connection import PostgresConnection, qualify, quote

_log = library_logger("store")

STORES: Final = """
SELECT schemaname::text, schemaname = ANY(current_schemas(false)) FROM pg_tables WHERE tablename = ? ORDER BY 1
"""

SEARCH_PATH: Final = "SELECT current_schema()::text, source = 'client' FROM pg_settings WHERE name = 'search_path'"
"""The first schema of the search path, and whether the connection string sets this path."""

LOCK: Final = """\
SET LOCAL lock_timeout = 0;
SELECT pg_advisory_xact_lock(7215110331);
SET LOCAL lock_timeout = '2s';
SET LOCAL statement_timeout = 0;
"""
"""Waits for other nodes that migrate. A migration may take long, but must not wait long for a table: all nodes would wait
behind it."""

STORE_TABLE: Final = """\
CREATE TABLE IF NOT EXISTS casty_store (
    one boolean PRIMARY KEY DEFAULT true CHECK (one), id text NOT NULL, layout integer NOT NULL
);
INSERT INTO casty_store (id, layout) VALUES (md5(random()::text || clock_timestamp()::text), 0) ON CONFLICT DO NOTHING;
"""

MIGRATION: Final = """\
DO $migration$ BEGIN IF (SELECT layout FROM casty_store) = {layout} - 1 THEN
{statements};
UPDATE casty_store SET layout = {layout};
END IF; END $migration$;
"""
"""Applies one migration. It does nothing if another node has applied the migration while this node waited for `LOCK`."""

GRANT: Final = r"""DO $grant$ DECLARE relation record; BEGIN
FOR relation IN
    SELECT oid::regclass AS name, relkind FROM pg_class
    WHERE relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = {table}::regclass)
        AND relname LIKE 'casty\_%' AND relkind IN ('r', 'S')
LOOP
    EXECUTE format(
        'GRANT %s ON %s TO %I', CASE relation.relkind WHEN 'r' THEN 'SELECT, INSERT, UPDATE, DELETE' ELSE 'ALL' END,
        relation.name, {role}
    );
END LOOP; END $grant$;
"""


def find_schema(connection: PostgresConnection) -> str:
    """Choose the schema for a store that was created without ``schema=``.

    It is the schema on the search path that has the store's tables. For a new store, it is the first one on the path.

    Raises:
        StoreLayoutError: the choice is not safe: several schemas on the path have a store, or only a schema outside the path
            has one, or no schema of the path exists.
    """
    stores = _stores(connection)
    on_path = [schema for schema, is_on_path in stores.items() if is_on_path]
    if len(on_path) == 1:
        return on_path[0]
    [(first, is_in_dsn)] = connection.execute(SEARCH_PATH)
    advice = "name the schema of this store with schema=, or with ?schema= in the connection string"
    if on_path:
        raise StoreLayoutError(f"several schemas on the search path have a store ({', '.join(on_path)}): {advice}")
    if stores and not is_in_dsn:
        raise StoreLayoutError(f"the database has a store, but not on the search path ({', '.join(stores)}): {advice}")
    if first is None:
        raise StoreLayoutError(f"no schema of the search path exists: {advice}")
    return str(first)


def read_layout(connection: PostgresConnection) -> int:
    """Return the number of migrations that were applied to the tables; 0 if they are missing or emptied."""
    if connection.schema not in _stores(connection):
        return 0
    [(layout,)] = connection.execute("SELECT coalesce(max(layout), 0) FROM casty_store")
    return int(layout)


def migrate(connection: PostgresConnection, migrations: Sequence[str]) -> None:
    """Apply the missing migrations. If there are none, this takes no lock, and needs no right to change anything.

    Raises:
        StoreLayoutError: the layout is newer, or the role may not change the tables.
    """
    script = _script(connection, migrations)
    if not script:
        return
    stores = _stores(connection)
    try:
        connection.execute_script(script)
    except InsufficientPrivilege as error:
        raise StoreLayoutError(
            f"this role may not create or change the tables ({error.diag.message_primary}): let an administrator run the "
            f"statements that `{MIGRATE} STORE --sql` prints"
        ) from error
    if stores and connection.schema not in stores:
        _log.warning("created an empty store in the schema %s; other stores are in %s", connection.schema, ", ".join(stores))


def migration_script(connection: PostgresConnection, migrations: Sequence[str]) -> str:
    """Return the missing migrations for an administrator, with the rights that the role of the connection needs."""
    script = _script(connection, migrations)
    if not script:
        return ""
    query = "SELECT current_user::text, quote_literal(current_user), quote_literal(?::text)"
    [(role, role_text, table_text)] = connection.execute(query, [qualify("casty_store", connection.schema)])
    grants = f"GRANT USAGE ON SCHEMA {quote(connection.schema)} TO {quote(role)};\n"
    grants += GRANT.format(table=table_text, role=role_text)
    return f"BEGIN ISOLATION LEVEL READ COMMITTED;\n{qualify(script, connection.schema)}{grants}COMMIT;\n"


def _script(connection: PostgresConnection, migrations: Sequence[str]) -> str:
    found = read_layout(connection)
    refuse_unknown_layout(found, len(migrations))
    if found == len(migrations):
        return ""
    script = LOCK
    if not connection.execute("SELECT FROM pg_namespace WHERE nspname = ?", [connection.schema]):
        script += f"CREATE SCHEMA IF NOT EXISTS {quote(connection.schema)};\n"  # needs a right, even if the schema exists
    if found == 0:
        script += STORE_TABLE
    for layout, statements in enumerate(migrations[found:], found + 1):
        script += MIGRATION.format(layout=layout, statements=statements.strip().removesuffix(";"))
    return script


def _stores(connection: PostgresConnection) -> dict[str, bool]:
    """The schemas that have a store, each with whether it is on the search path."""
    return dict(connection.execute(STORES, ["casty_store"]))
