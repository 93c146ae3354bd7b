"""The tables of workflows, as far as `SqliteStore` and `PostgresStore` create, copy and open them.

Each store has these tables, so its layout does not depend on the program. No other file of `_stores` imports `_workflows`.
"""

from casty_trio._workflows.store.contract import RunStore
from casty_trio._workflows.store.postgres.runs import RUN_FUNCTIONS, RUN_TABLES, PostgresRuns
from casty_trio._workflows.store.sqlite.runs import SqliteRuns
from casty_trio._workflows.store.tables import LAST_NUMBER, run_tables

__all__ = ["LAST_NUMBER", "RUN_FUNCTIONS", "RUN_TABLES", "PostgresRuns", "RunStore", "SqliteRuns", "run_tables"]
