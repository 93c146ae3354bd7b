"""``manage.py flush``: Django's command, which also removes tasks, jobs and workflows.

A flush resets the primary keys, so an old task would change the new row that gets its key. A receiver of ``post_migrate``
cannot do this safely: data migrations send the same signal to create their permissions.
"""

from typing import Any, Final

from casty_trio.django._database import connection, execute, table
from casty_trio.django._framework import FlushCommand, management_sql, transaction
from casty_trio.django._lookup import existing_tables

__all__: list[str] = []

QUESTION: Final = """\
This will IRREVERSIBLY DESTROY all data in the "{NAME}" database, including its tasks, jobs and workflows.

    Type 'yes' to continue, or 'no' to cancel: """


class Command(FlushCommand):
    def handle(self, **options: Any) -> None:
        database = connection()
        if options["database"] != database.alias:
            super().handle(**options)
            if options["verbosity"]:
                self.stderr.write(
                    f"Waiting tasks stay in their own database. `flush --database {database.alias}` empties it."
                )
            return

        # Django's command does not report the reply to its own question.
        if options["interactive"] and input(QUESTION.format_map(database.settings_dict)) != "yes":
            self.stdout.write("Flush cancelled.")
            return

        # The tables are listed before the transaction. After a read in it, SQLite would not wait for another writer.
        tables = existing_tables()
        with transaction.atomic(database.alias):
            _remove_runs(tables)
            super().handle(**{**options, "interactive": False, "inhibit_post_migrate": True})

        # As in Django, the receivers run after the commit, and only if there are tables.
        if not options.get("inhibit_post_migrate") and database.introspection.django_table_names(only_existing=True):
            management_sql.emit_post_migrate_signal(options["verbosity"], options["interactive"], database.alias)


def _remove_runs(tables: list[str]) -> None:
    """Delete all runs and their commands. The outbox comes first, because a node may be moving its rows."""
    if "casty_outbox" in tables:
        execute(f"DELETE FROM {table('casty_outbox')} WHERE channel = 0")
    if "casty_run" in tables:
        execute(f"DELETE FROM {table('casty_run')}")
        for name in ("casty_journal", "casty_run_event", "casty_waiter"):  # a run that starts meanwhile keeps its rows
            execute(f"DELETE FROM {table(name)} WHERE run NOT IN (SELECT number FROM {table('casty_run')})")
