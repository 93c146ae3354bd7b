"""Scenarios for ``manage.py shell``, in which others use the database, too."""

import os
from datetime import timedelta
from importlib import invalidate_caches
from pathlib import Path
from unittest.mock import patch

import pytest
from django.contrib.auth.models import Permission
from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.core.management.sql import emit_post_migrate_signal
from django.db import connection
from django.db.models.signals import post_migrate
from django.tasks.exceptions import TaskException, TaskResultDoesNotExist
from django.test import override_settings

from casty_trio.django import outbox, store
from casty_trio.errors import SettingsError
from tests.django.shop.jobs import Approval
from tests.django.shop.tasks import echo
from tests.django.with_real_nodes import node, wait_for

DECLARATION = "from django.tasks import task\n@task\ndef work(): ..."

MODULES = {
    "script": ("raise SystemExit", False),
    "mysite.script": ("from django.tasks import task\ndef work(): ...", False),
    "tools.script": ("", False),
    "tools.__main__": (DECLARATION, False),
    "other_name": (DECLARATION.replace("work", "other"), False),
    "fabfile": (DECLARATION.replace("django.tasks", "fabric"), False),
    "broken": ("def", False),
    "user": ("from tests.django.shop.tasks import echo as work", False),
    "cycle": (DECLARATION.replace("django.tasks", "cycle"), False),
    "mysite.mails": (DECLARATION, True),
    "tools.namespace.mails": (DECLARATION, True),
    "renamed": ("from django.tasks import task as later\n@later(priority=1)\nasync def work(): ...", True),
    "dotted": ("import django.tasks\n@django.tasks.task\ndef work(): ...", True),
    "from_base": (DECLARATION.replace("django.tasks", "django.tasks.base"), True),
    "star": (DECLARATION.replace("import task", "import *"), True),
    "mysite.reexported": (DECLARATION.replace("django.tasks", ".mails"), True),
    "fallback": (
        "try: from django.tasks import task\nexcept ImportError: from old import task\n@task\ndef work(): ...",
        True,
    ),
    "conditional": ("from django.tasks import task\nif True:\n  @task\n  def work(): ...", True),
    "called": ("from django.tasks import task\ndef work(): ...\nwork = task(priority=1)(work)", True),
    "preset": ("from django.tasks import task\nurgent = task(priority=1)\n@urgent\ndef work(): ...", True),
    "wrapper": (
        "from django.tasks import task\ndef urgent(function): return task(function)\n@urgent\ndef work(): ...",
        True,
    ),
    "wrapped": ("from wrapper import urgent\n@urgent\ndef work(): ...", True),
}
"""The source of each module, and whether a row that names its ``work`` may import it."""


def execute(statement: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement)


def rows_name_modules() -> None:
    sources = {"tools.__init__": ""} | {module: source for module, (source, _) in MODULES.items()}
    for module, source in sources.items():
        path = Path(module.replace(".", "/") + ".py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"open('imported', 'w').close()\n{source}")
    invalidate_caches()
    result = echo.enqueue()
    for module, (_, is_task) in MODULES.items():
        execute(f"UPDATE casty_outbox SET kind = 'task:{module}.work'")
        if is_task:
            assert echo.get_backend().get_result(result.id).task.module_path == f"{module}.work"
        else:
            with pytest.raises(TaskException, match="cannot import"):
                result.refresh()
            assert not Path("imported").exists(), module


def database_is_flushed() -> None:
    call_command("flush", interactive=False)  # there are no tables yet
    call_command("migrate", "auth", verbosity=0)
    delayed = echo.using(run_after=timedelta(hours=1)).enqueue()
    outbox.start_sync(connection, Approval, "1")
    with node():
        finished = wait_for("SUCCESSFUL", echo.using(queue_name="mail").enqueue())
        emit_post_migrate_signal(0, False, "default")  # as data migrations do
        with patch("builtins.input", return_value="no"):
            call_command("flush")
        with patch.object(connection.ops, "execute_sql_flush", side_effect=OSError), pytest.raises(CommandError):
            call_command("flush", interactive=False)
        wait_for("READY", delayed)
        with patch("builtins.input", return_value="yes"):
            call_command("flush")
        wait_for("SUCCESSFUL", echo.using(queue_name="mail").enqueue())
    in_outbox = echo.enqueue()
    new = []
    post_migrate.connect(lambda **_: new.append(echo.enqueue()), weak=False)
    call_command("flush", interactive=False)
    for old in (delayed, finished, in_outbox):
        with pytest.raises(TaskResultDoesNotExist):
            old.refresh()
    wait_for("READY", new[0])
    assert Permission.objects.exists()


def failed_checks() -> list[str]:
    return [each.id for each in run_checks(databases=["default"]) if each.is_serious()]


def sites_share_a_database() -> None:
    assert failed_checks() == []
    production = echo.enqueue()
    for mistake in (
        patch.dict(connection.settings_dict["OPTIONS"], options="-c search_path=staging"),
        patch.dict(connection.settings_dict["OPTIONS"], options="--SEARCH-PATH=staging,public"),
        patch.dict(os.environ, PGOPTIONS="-csearch_path=staging"),
        override_settings(CASTY_SCHEMA='quo"te'),
    ):
        with mistake:
            assert failed_checks() == ["casty_trio.E003"]
            for use in (store, echo.enqueue, production.refresh, lambda: call_command("flush", interactive=False)):
                with pytest.raises(SettingsError, match="CASTY_SCHEMA"):
                    use()

    execute("CREATE SCHEMA staging")
    execute(f"ALTER ROLE CURRENT_USER IN DATABASE {connection.settings_dict['NAME']} SET search_path = staging")
    connection.close()
    with pytest.raises(CommandError, match="E003"):
        call_command("casty_node", skip_checks=False)
    other_site = patch.dict(connection.settings_dict["OPTIONS"], application_name="web")
    with other_site, pytest.raises(SettingsError, match="CASTY_SCHEMA"):
        echo.enqueue()  # a web server runs no system checks

    Path("staging.py").write_text("from mysite.settings import *\nCASTY_SCHEMA = 'Staging-tasks'")
    with override_settings(CASTY_SCHEMA="Staging-tasks"):
        staging = echo.enqueue()
        with node("--settings", "staging"):
            wait_for("SUCCESSFUL", staging)
        call_command("flush", interactive=False)
    wait_for("READY", production)
