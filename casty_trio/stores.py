"""The stores for durable state, and the types that a program needs to write a store of its own.

A store is a subclass of `StateStore`. `casty_trio.testing.check_state_store` checks that it keeps the contract.
"""

from casty_trio._cluster.membership.member_table import MemberChange, MemberRow, MemberTable
from casty_trio._stores.postgres.store import PostgresStore
from casty_trio._stores.records import (
    CoveredEvent,
    Deletion,
    DueMessage,
    FailedMessage,
    StateClaim,
    StateCommit,
    StateSummary,
    StoredEvent,
    StoredHistory,
    StoredMessage,
    StoredReply,
    StoredState,
)
from casty_trio._stores.sqlite.store import MemoryStore, SqliteStore
from casty_trio._stores.state_index import StatePage, StateQuery, UnindexedState
from casty_trio._stores.state_store import StateStore

__all__ = [
    "CoveredEvent",
    "Deletion",
    "DueMessage",
    "FailedMessage",
    "MemberChange",
    "MemberRow",
    "MemberTable",
    "MemoryStore",
    "PostgresStore",
    "SqliteStore",
    "StateClaim",
    "StateCommit",
    "StatePage",
    "StateQuery",
    "StateStore",
    "StateSummary",
    "StoredEvent",
    "StoredHistory",
    "StoredMessage",
    "StoredReply",
    "StoredState",
    "UnindexedState",
]
