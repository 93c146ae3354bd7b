"""Scenarios that run in ``manage.py shell``, and start nodes with ``manage.py casty_node``."""

import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import psycopg
import pytest
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection, transaction
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_finished

from casty_trio import ClusteredActorSystem, SyncClient
from casty_trio.django import outbox, store
from casty_trio.django.testing import run_enqueued
from casty_trio.errors import UsageError
from tests.django.elsewhere import hidden_task
from tests.django.shop.jobs import add_group, rename_groups
from tests.django.shop.tasks import count, create, echo, fail, hang_once

PATIENCE = 60.0


@contextmanager
def node(*options: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "manage.py", "casty_node", *options]) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def wait_for(status: str, result: Any) -> Any:
    wait_until(lambda: result.refresh() or result.status == status or result.is_finished)
    assert result.status == status, result
    return result


def work_is_enqueued_before_the_first_node() -> None:
    call_command("migrate", "auth", verbosity=0)
    with transaction.atomic():
        with pytest.raises(TaskResultDoesNotExist):
            echo.get_result("1")
        lost = wait_for("READY", create.enqueue("lost"))
        outbox.job(add_group).start_sync(connection, "lost job")
        transaction.set_rollback(True)
    with pytest.raises(TaskResultDoesNotExist):
        lost.refresh()
    with transaction.atomic():
        results = [create.enqueue("kept"), count.enqueue(), hidden_task.enqueue()]
        outbox.job(add_group).start_sync(connection, "job")
    failing = fail.enqueue()
    later = echo.using(run_after=timedelta(hours=1)).enqueue()
    with pytest.raises(UsageError):
        run_enqueued()
    call_command("migrate", "auth", verbosity=0)  # it empties the outbox only in a test database

    with node("--workers", "1", "--node-id", "shop", "--settings", "mysite.settings") as process:
        assert [wait_for("SUCCESSFUL", each).worker_ids for each in results] == [["shop-0"]] * 3
        wait_for("FAILED", failing)
        wait_until(lambda: {each.name for each in Group.objects.all()} == {"kept", "job", "tick"})
        process.terminate()
        assert process.wait(PATIENCE) == 0

    assert fail.get_result(failing.id).errors[0].exception_class is ValueError
    assert re.findall("ValueError.*", Path("sentry.log").read_text()) == [f"ValueError {failing.id}"]
    assert echo.get_result(later.id).status == "READY"
    with connection.cursor() as cursor:
        schema = "main" if connection.vendor == "sqlite" else "casty_trio"
        cursor.execute(f"SELECT due FROM {schema}.casty_run WHERE id = %s", [later.id])
        assert cursor.fetchone()[0] == pytest.approx(later.task.run_after.timestamp(), abs=0.001)


def write_limits(system: ClusteredActorSystem) -> None:
    limits = system._runtime.all_settings.workflows
    Path("limits.txt").write_text(f"{limits.max_threads} {limits.max_steps}")


def node_has_a_config_file() -> None:
    call_command("migrate", "auth", verbosity=0)
    Path("node.toml").write_text("[workflows]\nmax_steps = 77")
    with node(f"{__name__}:write_limits", "--config", "node.toml"):
        wait_for("SUCCESSFUL", echo.enqueue())
    assert Path("limits.txt").read_text() == ("1 77" if connection.vendor == "sqlite" else "10 77")


def node_has_one_queue() -> None:
    call_command("migrate", "auth", verbosity=0)
    skipped = create.using(priority=100).enqueue("default")
    job_id = outbox.job(rename_groups).start_sync(connection, "job")
    assert job_id is not None
    with node("--queue", "mail"):
        wait_for("SUCCESSFUL", create.using(queue_name="mail").enqueue("mail"))
        with SyncClient(system_name="django", store=store()) as client:
            assert client.workflow(rename_groups, job_id).info().status == "queued"
    assert create.get_result(skipped.id).status == "READY"


def sessions_are_dropped() -> None:
    call_command("migrate", "auth", verbosity=0)
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    with node(), connection.cursor() as cursor:
        wait_for("SUCCESSFUL", create.enqueue("before"))
        cursor.execute(f"SELECT pg_terminate_backend(pid) {others}")
        wait_for("SUCCESSFUL", create.enqueue("after"))


def record_ends(_: ClusteredActorSystem) -> None:
    def record(task_result: Any, **_: object) -> None:
        errors = [each.exception_class.__name__ for each in task_result.errors]
        Group.objects.create(name=" ".join([task_result.id, task_result.status, *errors]))

    task_finished.connect(record, weak=False)


def node_is_killed() -> None:
    call_command("migrate", "auth", verbosity=0)
    single = hang_once.enqueue()
    repeated = hang_once.using(backend="patient").enqueue()
    hanging = fail.using(backend="hasty").enqueue("hang")
    Path("node.toml").write_text("[workflows]\nmax_threads = 4")
    with node(f"{__name__}:record_ends", "--config", "node.toml", "--node-id", "killed", "--loop", "trio"):
        assert "KeyboardInterrupt" in wait_for("FAILED", fail.enqueue("interrupt")).errors[0].traceback  # L8
        wait_for("SUCCESSFUL", count.enqueue())
        wait_for("RUNNING", single)
        wait_for("RUNNING", repeated)
        assert wait_for("FAILED", hanging).errors[0].exception_class is TimeoutError
        wait_until(Group.objects.filter(name=f"{hanging.id} FAILED TimeoutError").exists)
    with node(f"{__name__}:record_ends", "--node-id", "next"):
        wait_until(Group.objects.filter(name=f"{single.id} FAILED InterruptedError").exists)
        assert wait_for("FAILED", single).worker_ids == ["killed"]
        assert wait_for("SUCCESSFUL", repeated).worker_ids == ["killed", "next"]
        cancelled = echo.using(run_after=timedelta(hours=1)).enqueue()
        wait_for("SUCCESSFUL", echo.enqueue())  # so the earlier task has left the outbox
        with SyncClient(system_name="django", store=store()) as client:
            client.run(lambda cluster: cluster.find(id=cancelled.id).cancel())
            assert "cancelled" in wait_for("FAILED", cancelled).errors[0].traceback
            client.run(lambda cluster: cluster.find(id=cancelled.id, status="cancelled").retry())
            assert wait_for("SUCCESSFUL", cancelled).errors == []
    assert [error.exception_class for error in single.errors + repeated.errors] == [InterruptedError] * 2


def password_changes() -> None:
    """Like a backend for IAM, which makes a token for each connection."""
    tokens = ["first"]
    used: list[str] = []
    parameters = connection.get_connection_params()
    connect = psycopg.Connection.connect

    def note_password(*arguments: Any, **options: Any) -> Any:
        used.append(options.get("password", ""))
        return connect(*arguments, **options)

    async def run_node() -> None:
        async with ClusteredActorSystem("django", store=created):
            pass

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connection, "get_connection_params", lambda: parameters | {"password": tokens[-1]})
        patch.setattr(psycopg, "connect", note_password)
        created = store()
        tokens.append("second")
        anyio.run(run_node)
    assert set(used) == {"second"}
