"""The stores for durable state. See docs/how-to/choose-a-store.md."""

from casty_trio._stores.postgres.store import PostgresStore
from casty_trio._stores.sqlite.store import MemoryStore, SqliteStore

__all__ = ["MemoryStore", "PostgresStore", "SqliteStore"]
