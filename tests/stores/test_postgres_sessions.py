"""`PostgresStore` when its prepared statements become invalid, or its replies come through a proxy."""

import socket
import ssl
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import LiteralString

import anyio
import pytest
import trustme
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from casty_trio import ClusteredActorSystem, Entity
from casty_trio.stores import PostgresStore
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database, query

pytestmark = [pytest.mark.anyio, long_on_asyncio]

OTHER_SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"

KILL_DURING_COMMIT = """
CREATE SEQUENCE updates;
CREATE FUNCTION kill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF nextval('updates') = 2 THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF; RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER kill AFTER UPDATE ON casty_entity INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION kill()
"""

CANCEL_DURING_COMMIT = KILL_DURING_COMMIT.replace("pg_terminate_backend", "pg_sleep(0), pg_cancel_backend")


@dataclass
class Noted:
    text: str


class Notebook(Entity[int]):
    async def note(self, text: str) -> int:
        self.state += 1
        self.ctx.emit(Noted(text))
        return self.state


@pytest.mark.parametrize(
    ("by_node", "by_other"),
    [
        ("DISCARD ALL", ""),
        ("", "ALTER TABLE casty_event ALTER at TYPE numeric; ALTER TABLE casty_event ALTER at TYPE float8"),
        ("", "ALTER TABLE casty_entity ALTER revision TYPE integer"),
        ("", f"SELECT pg_terminate_backend(pid, 30000) {OTHER_SESSIONS}"),
        ("", KILL_DURING_COMMIT),
        ("", CANCEL_DURING_COMMIT),
    ],
    ids=["discarded", "table rewritten", "other result type", "killed when idle", "killed in commit", "cancelled in commit"],
)
async def test_calls_take_effect_once_after_a_session_was_disturbed(by_node: LiteralString, by_other: str) -> None:
    database, contents = new_database(), [f"\0{number}" for number in range(20)]
    async with ClusteredActorSystem("office", store=(store := PostgresStore(database))) as node:
        node.serve(Notebook)
        await node.entity(Notebook, "prepares").note("")
        await (store._execute(by_node) if by_node else anyio.to_thread.run_sync(query, database, by_other))
        async with anyio.create_task_group() as tasks:
            for text in 2 * contents:
                tasks.start_soon(node.entity(Notebook, "ann", idempotency_key=text, call_timeout=30).note, text)
        notes = [noted.text async for _, noted in node.history(node.entity(Notebook, "ann"), Noted)]
    assert sorted(notes) == sorted(contents)


READY_FOR_QUERY = b"Z\0\0\0\5I"


@contextmanager
def tls_proxy(database: str) -> Generator[str]:
    """Forward one connection. Replies are sent whole, in TLS records of 16 kB. Those of PostgreSQL have at most 8 kB."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)

    def forward() -> None:
        with listener.accept()[0] as plain, socket.socket(socket.AF_UNIX) as server, suppress(ssl.SSLError):
            server.connect(f"{conninfo_to_dict(database)['host']}/.s.PGSQL.5432")
            plain.recv(8)  # the request for TLS
            plain.settimeout(5)
            plain.sendall(b"S")
            with context.wrap_socket(plain, server_side=True) as node:
                while (request := node.recv(65_536))[:1] not in (b"", b"X"):
                    server.sendall(request)
                    reply = b""
                    while not reply.endswith(READY_FOR_QUERY):
                        reply += server.recv(65_536)
                    node.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        forwarding = threads.submit(forward)
        try:
            yield make_conninfo(database, host="127.0.0.1", port=listener.getsockname()[1], sslmode="require")
        finally:
            forwarding.result()


async def test_reply_is_read_to_its_end_although_the_rest_waits_in_the_buffer_of_tls() -> None:
    with tls_proxy(new_database()) as proxied, closing(PostgresStore(proxied, schema="unused").connect(True)) as connection:
        for count in range(10, 70):
            assert len(connection.execute("SELECT repeat('x', 1000) FROM generate_series(1, ?::int)", [count])) == count
