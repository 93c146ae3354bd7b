"""``manage.py casty_node``: the command ``casty-trio node`` with the database and the work of the project."""

import argparse
import logging
import os
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import Any, Final

from casty_trio._base.settings import Settings, WorkflowSettings
from casty_trio._cli.commands import main
from casty_trio.django._database import connection
from casty_trio.django._framework import BaseCommand, db, management
from casty_trio.django._serving import check_queues, choose_queues, find_work, serve_project
from casty_trio.errors import SettingsError

__all__: list[str] = []

STORE: Final = "casty_trio.django:store"

SERVER_THREADS: Final = 10
"""Each thread has a connection. PostgreSQL usually allows 100, which several nodes share with the web servers."""

SQLITE_THREADS: Final = 1
"""SQLite has no row locks, so tasks for the same row would race. Apps such as Wagtail expect a single worker there."""

QUEUE_HELP: Final = """casty_node has the options of `casty-trio node`, and:
  --queue NAME          run only the tasks, jobs and workflows in this queue; may be repeated

"""


class Command(BaseCommand):
    def create_parser(self, prog_name: str, subcommand: str, **options: object) -> Any:
        """Return a parser for Django's own options, which passes all other arguments to `handle`."""
        parser = management.BaseCommand.create_parser(self, prog_name, subcommand, add_help=False, allow_abbrev=False)
        parser.add_argument("--queue", action="append", default=[])

        def parse_args(args: Sequence[str]) -> argparse.Namespace:
            known, others = parser.parse_known_args(args)
            return argparse.Namespace(**vars(known), args=others)

        parser.parse_args = parse_args
        return parser

    def get_check_kwargs(self, options: object) -> dict[str, object]:
        """Let the system checks query the database of the store."""
        return {"databases": [connection().alias]}

    def print_help(self, prog_name: str, subcommand: str) -> None:
        self.stdout.write(QUEUE_HELP)
        main(["node", "--help"])

    def handle(self, *arguments: str, queue: Sequence[str] = (), **options: object) -> None:
        if {"-h", "--help"}.intersection(arguments):
            self.stdout.write(QUEUE_HELP)
        find_work()  # before the event loop starts, because an import may query the database
        db.connections.close_all()
        _enable_pool_checks()
        _avoid_double_reports()
        os.environ.setdefault("CASTY_SYSTEM", "django")
        os.environ.setdefault("CASTY_LOOP", "asyncio")  # for the async methods of the ORM
        if code := main(["node", f"--store={STORE}", *arguments], adjust=partial(_add_project, queue)):
            raise SystemExit(code)


def _add_project(queues: Sequence[str], options: argparse.Namespace) -> None:
    if options.store != STORE:
        raise SettingsError("tasks are enqueued in the project's database: leave --store out, or set CASTY_DATABASE")
    if queues and not options.program:  # a program may declare further queues, so `serve_project` checks after it
        check_queues(queues)
    options.first_programs = {"--queue": partial(choose_queues, queues)}
    options.program = [*options.program, f"{serve_project.__module__}:{serve_project.__name__}"]
    options.worker_command = [sys.executable, *sys.orig_argv[1:]]
    options.base_settings = Settings(workflows=WorkflowSettings(max_threads=_max_threads(db.connection)))


def _max_threads(database: Any) -> int:
    """Return the number of tasks that a database can serve. Further ones would fail while they wait for it."""
    usual = WorkflowSettings().max_threads
    if database.vendor == "postgresql" and database.pool is not None:
        return min(usual, max(int(database.pool.max_size) - 1, 1))  # the thread of the async ORM keeps one connection
    return SQLITE_THREADS if database.vendor == "sqlite" else SERVER_THREADS


def _enable_pool_checks() -> None:
    """Let each pool check a connection when it hands it out. The connection may have broken since the start of the task."""
    for database in db.connections.all():
        if database.vendor == "postgresql" and database.pool is not None:
            database.close_pool()  # only a new pool reads the setting
            database.settings_dict["CONN_HEALTH_CHECKS"] = True


def _avoid_double_reports() -> None:
    """The node logs the end of each task, and reports a failure to Sentry. Django's logger would repeat both."""
    for logger in map(logging.getLogger, ("django.tasks", "django_tasks")):
        logger.setLevel(logger.level or logging.WARNING)  # its errors still reach ADMINS
        if "sentry_sdk" in sys.modules:
            import_module("sentry_sdk.integrations.logging").ignore_logger(logger.name)
