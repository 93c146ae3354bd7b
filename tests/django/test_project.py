"""A project from ``django-admin startproject``. Each test needs a process, because Django's settings are global."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.helpers.long_cases import long_after
from tests.stores.postgres import new_database, query

SETTINGS = """
from casty_trio import Backoff

INSTALLED_APPS += ["casty_trio.django", "tests.django.shop"]
BACKEND = "casty_trio.django.TaskBackend"
TASKS = {
    "default": {"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": {"LIMITS": {"mail": 1}}},
    "patient": {"BACKEND": BACKEND, "OPTIONS": {"ATTEMPTS": 3, "BACKOFF": Backoff(3600, 3600)}},
    "hasty": {"BACKEND": BACKEND, "OPTIONS": {"TIMEOUT": 0.1}},
}
"""

SENTRY = """
import sentry_sdk

def write_event(event, hint):
    with open("sentry.log", "a") as log:
        print(event["exception"]["values"][-1]["type"], event.get("tags", {}).get("workflow.id"), file=log)

sentry_sdk.init(
    "http://key@127.0.0.1:1/1", before_send=write_event, auto_enabling_integrations=False, send_client_reports=False
)
"""


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.postgres = ""
        subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", folder], check=True)
        self.add_settings(SETTINGS)

    def add_settings(self, lines: str) -> None:
        with (self.folder / "mysite/settings.py").open("a") as file:
            print(lines, file=file)

    def manage(self, *arguments: str, code: int = 0) -> str:
        variables = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
        log = self.folder / "output.log"
        with log.open("w") as file:
            command = [sys.executable, "manage.py", *arguments]
            done = subprocess.run(command, cwd=self.folder, env=variables, stdout=file, stderr=file, check=False)
        assert done.returncode == code, log.read_text()
        return log.read_text()

    def play(self, scenario: str, module: str = "with_real_nodes") -> None:
        self.manage("shell", "-c", f"from tests.django.{module} import {scenario}; {scenario}()")


@pytest.fixture(params=["sqlite", "postgres"])
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    project = Project(tmp_path)
    database: dict[str, object] = {"OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60}}
    if request.param == "postgres":
        project.postgres = new_database()
        parts = conninfo_to_dict(project.postgres)
        database = {name.upper().removeprefix("DB"): value for name, value in parts.items()}
        database["ENGINE"] = "django.db.backends.postgresql"
        database["OPTIONS"] = {"options": "-c statement_timeout=77000 -c search_path=public", "assume_role": parts["user"]}
        project.add_settings("CASTY_SCHEMA = 'casty_trio'")
    project.add_settings(f"DATABASES['default'].update({database!r})")
    return project


@pytest.mark.parametrize("project", long_after(1, ["postgres", "sqlite"]), indirect=True)
def test_tests_of_the_project_pass_and_leave_its_database_alone(project: Project) -> None:
    project.add_settings("INSTALLED_APPS += ['tests.django.backfill']")
    assert "Ran 0 tests" not in project.manage("test", "--buffer", "tests.django.in_test_database")
    assert list(project.folder.glob("db.sqlite3*")) == []
    if project.postgres:
        assert query(project.postgres, "SELECT to_regnamespace('casty_trio')") == [(None,)]


def test_migration_of_a_test_database_enqueues_nothing_in_a_real_one(tmp_path: Path) -> None:
    project = Project(tmp_path)
    project.add_settings("INSTALLED_APPS += ['tests.django.backfill']")
    project.add_settings("CASTY_DATABASE = 'tasks'; DATABASES['tasks'] = {**DATABASES['default'], 'NAME': 'tasks.db'}")
    (tmp_path / "tests_of_site.py").write_text(
        "import django.test\nclass Tests(django.test.TestCase):\n  def test(self): ..."
    )
    assert "'tasks' is not a test database" in project.manage("test")
    assert sum(each.stat().st_size for each in tmp_path.glob("tasks.db*")) == 0


def test_one_command_runs_the_committed_tasks_and_jobs_and_the_schedules(project: Project) -> None:
    """J10."""
    project.add_settings(SENTRY)
    project.play("work_is_enqueued_before_the_first_node")


@pytest.mark.parametrize("project", long_after(1, ["postgres", "sqlite"]), indirect=True)
def test_results_show_a_timeout_a_killed_node_a_cancellation_and_a_retry(project: Project) -> None:
    """`task_finished` reports each failure, too."""
    project.play("node_is_killed")


def test_flush_removes_the_work_in_the_outbox_and_in_the_queues(project: Project) -> None:
    """J10."""
    project.play("database_is_flushed", "as_a_guest")


@pytest.mark.parametrize("project", ["postgres"], indirect=True)
def test_each_kind_of_search_path_demands_a_schema_which_separates_the_sites(project: Project) -> None:
    """J10."""
    project.add_settings("del CASTY_SCHEMA; DATABASES['default']['OPTIONS'] = {}")
    project.play("sites_share_a_database", "as_a_guest")


def test_flush_that_keeps_the_tasks_warns(tmp_path: Path) -> None:
    project = Project(tmp_path)
    project.add_settings("CASTY_DATABASE = 'tasks'; DATABASES['tasks'] = {**DATABASES['default'], 'NAME': 'tasks.db'}")
    assert "flush --database tasks" in project.manage("flush", "--no-input")
    commands = tmp_path / "mysite/management/commands"
    commands.mkdir(parents=True)
    (commands / "flush.py").write_text("from django.core.management.commands.flush import Command")
    project.add_settings("INSTALLED_APPS.insert(0, 'mysite')")
    assert "casty_trio.W002" in project.manage("flush", "--no-input")


def test_row_imports_only_a_module_that_declares_its_task(tmp_path: Path) -> None:
    """J10."""
    Project(tmp_path).play("rows_name_modules", "as_a_guest")


def test_node_has_as_many_threads_as_its_database_can_serve(project: Project) -> None:
    project.play("node_has_a_config_file")


@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_node_runs_only_the_work_in_its_queues(project: Project) -> None:
    assert "no queue 'typo'" in project.manage("casty_node", "--queue", "mail", "--queue", "typo", code=1)
    project.play("node_has_one_queue")


@pytest.mark.parametrize("project", ["postgres"], indirect=True)
def test_large_pool_survives_a_restart_of_the_database(project: Project) -> None:
    project.add_settings("DATABASES['default']['OPTIONS'] = {'pool': {'min_size': 8, 'timeout': 10}}")
    project.play("sessions_are_dropped")


@pytest.mark.parametrize("project", ["postgres"], indirect=True)
def test_store_gets_the_password_from_the_backend_for_each_connection(project: Project) -> None:
    project.play("password_changes")


def test_command_warns_of_locks_and_refuses_another_store(tmp_path: Path) -> None:
    output = Project(tmp_path).manage("casty_node", "--store", "other.db", code=1)
    assert "casty_trio.W001" in output
    assert "leave --store out" in output


def test_threads_that_first_use_a_task_together_get_one_job(tmp_path: Path) -> None:
    Project(tmp_path).play("first_use", "in_threads")


STATUS_JOB = """
import enum
from casty_trio import job

Status = enum.Enum("Status", "{}")

@job
def mark(status: Status) -> None:
    print("marked as", status.name)
"""

RUN_STATUS_JOB = """
from status import Status, mark

async def main(system):
    system.serve(mark)
    await (await system.job(mark).start(Status.PAID)).result()
    raise SystemExit
"""


@pytest.mark.parametrize("project", long_after(1, ["postgres", "sqlite"]), indirect=True)
def test_node_of_a_release_with_a_shifted_enum_ends_with_the_cure(project: Project) -> None:
    """W16."""
    (project.folder / "program.py").write_text(RUN_STATUS_JOB)
    (project.folder / "status.py").write_text(STATUS_JOB.format("NEW PAID"))
    assert "marked as PAID" in project.manage("casty_node", "program:main")
    (project.folder / "status.py").write_text(STATUS_JOB.format("NEW APPROVED PAID"))
    assert "add new ones at the end" in project.manage("casty_node", "program:main", code=1).splitlines()[-1]
