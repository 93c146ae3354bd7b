"""The tests of a project, which ``manage.py test`` runs."""

# ruff: noqa: PT009, PT027 - Django's runner does not explain a failed `assert`
# mypy: disable-error-code="misc"
# The base classes have no annotations.

import sys
from datetime import timedelta
from typing import Any
from unittest.mock import Mock, call, patch

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.auth.models import Group
from django.core.checks import run_checks
from django.db import IntegrityError, connection, transaction
from django.tasks import signals, task, task_backends
from django.tasks.exceptions import TaskException, TaskResultDoesNotExist, TaskResultMismatch
from django.test import TestCase, TransactionTestCase
from django.utils import timezone, translation
from freezegun import freeze_time

from casty_trio.django import TaskBackend, outbox
from casty_trio.django.testing import run_enqueued
from casty_trio.errors import EncodeError, UsageError
from tests.django import elsewhere
from tests.django.shop.jobs import Approval, add_group, rename_groups
from tests.django.shop.tasks import (
    count,
    create,
    echo,
    enqueue_others,
    fail,
    repeat_hourly,
    succeed_at,
    switch_language,
    work_slowly,
)


def names() -> list[str]:
    return [group.name for group in Group.objects.order_by("pk")]


def after_run(result: Any, advance: float = 0) -> Any:
    run_enqueued(advance=advance, raise_errors=False)
    result.refresh()
    return result


def with_default(**entries: object) -> dict[str, object]:
    return {**settings.TASKS, "default": {**settings.TASKS["default"], **entries}}


class Results(TestCase):
    def test_enqueued_task_is_ready(self) -> None:
        chosen = echo.using(priority=7, queue_name="mail", run_after=timezone.now())
        result = chosen.enqueue(1, a=2)
        self.assertEqual(task_backends["default"].get_result(result.id), result)
        self.assertEqual((result.status, result.task, result.args, result.kwargs), ("READY", chosen, [1], {"a": 2}))
        self.assertEqual((result.attempts, result.started_at, result.finished_at, result.errors), (0, None, None, []))
        self.assertLess(len(result.id), 64)
        self.assertRaises(ValueError, lambda: result.return_value)

    def test_finished_task_has_its_worker_and_its_times(self) -> None:
        result = after_run(echo.enqueue())
        self.assertEqual((result.status, result.worker_ids, result.errors), ("SUCCESSFUL", ["test"], []))
        times = [result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at, timezone.now()]
        self.assertEqual(times, sorted(times))

    def test_values_come_back_as_from_json(self) -> None:
        result = after_run(echo.enqueue((1, 2.5), b"text", by_number={1: None}))
        self.assertEqual(result.return_value, [[[1, 2.5], "text"], {"by_number": {"1": None}}])

    def test_task_fails_after_one_attempt_with_its_traceback(self) -> None:
        result = after_run(fail.enqueue())
        self.assertEqual((result.status, result.attempts, result.errors[0].exception_class), ("FAILED", 1, ValueError))
        self.assertRegex(result.errors[0].traceback, r"(?s)^Traceback.*in fail\n.*ValueError: no stock\n$")
        self.assertIsNotNone(result.finished_at)

    def test_each_kind_of_failure_has_its_class(self) -> None:
        for how, cls in {"set": TypeError, "large": EncodeError, "query": IntegrityError, "exit": RuntimeError}.items():
            result = after_run(fail.enqueue(how))
            self.assertEqual((result.status, [each.exception_class for each in result.errors]), ("FAILED", [cls]))

    def test_each_attempt_leaves_its_error_and_the_context_shows_them(self) -> None:
        result = after_run(succeed_at.enqueue(3))
        self.assertEqual((result.status, result.attempts, result.backend), ("READY", 1, "patient"))
        after_run(result, advance=86_400)
        self.assertEqual(result.return_value, [result.id, "RUNNING", "RUNNING", 2])
        self.assertEqual(([each.exception_class for each in result.errors], result.attempts), ([KeyError, OSError], 3))
        self.assertLess(result.started_at, result.last_attempted_at)

    def test_error_with_binary_data_is_stored(self) -> None:
        self.assertEqual(after_run(fail.enqueue("binary")).errors[0].exception_class, ValueError)

    def test_renamed_task_needs_its_old_name(self) -> None:
        result = elsewhere.hidden_task.enqueue()
        with patch.dict(vars(elsewhere)):
            del vars(elsewhere)["hidden_task"]
            self.assertRaisesRegex(TaskException, "old_name = new_name", result.refresh)
            vars(elsewhere)["hidden_task"] = echo
            self.assertEqual(after_run(result).return_value, [[], {}])

    def test_postponed_attempt_does_not_count(self) -> None:
        result = after_run(fail.enqueue("later"))
        self.assertEqual((result.status, result.attempts, result.errors), ("READY", 0, []))

    def test_other_ids_do_not_exist(self) -> None:
        for other in ("", "a\0", 17, succeed_at.enqueue(1).id, outbox.job(add_group).start_sync(connection, "a")):
            self.assertRaises(TaskResultDoesNotExist, echo.get_result, other)

    def test_result_of_another_task_is_a_mismatch(self) -> None:
        self.assertRaises(TaskResultMismatch, count.get_result, echo.enqueue().id)

    async def test_async_forms_work(self) -> None:
        await Group.objects.acreate(name="uncommitted")
        result = await count.aget_result((await count.aenqueue()).id)
        await sync_to_async(run_enqueued)()
        await result.arefresh()
        self.assertEqual(result.return_value, 1)

    def test_signals_report_each_start_and_one_end(self) -> None:
        seen = []

        def receive(sender: type, task_result: Any, **_: object) -> None:
            seen.append(f"{task_result.status} {len(task_result.errors)}")

        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(receive, TaskBackend)
            self.addCleanup(signal.disconnect, receive, TaskBackend)
        after_run(echo.enqueue())
        after_run(succeed_at.enqueue(4), advance=86_400)
        self.assertEqual(seen[:3], ["READY 0", "RUNNING 0", "SUCCESSFUL 0"])
        self.assertEqual(seen[3:], ["READY 0", "RUNNING 0", "RUNNING 1", "RUNNING 2", "FAILED 3"])

    def test_each_kind_of_failure_is_signalled_once(self) -> None:
        receiver = Mock()
        signals.task_finished.connect(lambda task_result, **_: receiver(task_result.id), weak=False, dispatch_uid="test")
        self.addCleanup(signals.task_finished.disconnect, dispatch_uid="test")
        results = [after_run(fail.enqueue(how)) for how in ("raise", "set", "large", "exit", "interrupt")]
        self.assertEqual(receiver.mock_calls, [call(each.id) for each in results])

    def test_signals_of_the_backport_are_sent_too(self) -> None:
        backport = Mock()
        with patch.dict(sys.modules, {"django_tasks.signals": backport}):
            echo.enqueue()
            run_enqueued()
        self.assertEqual(
            [each.kwargs["task_result"].status for each in backport.mock_calls], ["READY", "RUNNING", "SUCCESSFUL"]
        )


class FrozenTime(TestCase):
    def test_task_is_due_when_the_frozen_time_reaches_it(self) -> None:
        for year in (2001, 2090):
            with freeze_time(f"{year}-01-01") as clock:
                result = work_slowly.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
                self.assertEqual(after_run(result).status, "READY")
                clock.tick(3600)
                self.assertEqual((after_run(result).return_value, result.finished_at.year), (year, year))

    def test_duration_of_an_earlier_call_delays_no_task(self) -> None:
        with freeze_time("2030-01-01"):
            work_slowly.enqueue()
            repeat_hourly.enqueue(0)
            run_enqueued()
            run_enqueued(advance=3600)
        self.assertEqual(names(), ["0", "1"])

    async def test_async_test_may_freeze_the_time(self) -> None:
        with freeze_time("2030-01-01"):
            result = await sync_to_async(after_run)(await work_slowly.aenqueue())
        self.assertEqual(result.return_value, 2030)


class Enqueueing(TestCase):
    def test_bad_input_is_refused(self) -> None:
        self.assertRaisesRegex(TypeError, "types of JSON", echo.enqueue, timezone.now())
        self.assertRaisesRegex(TypeError, "primary key", echo.enqueue, group=Group())
        self.assertRaisesRegex(TypeError, "create.*missing", create.enqueue)
        self.assertRaisesRegex(TaskException, "Queue", echo.using, queue_name="typo")
        self.assertRaisesRegex(TaskException, "cannot import", task()(names).enqueue)

    def test_savepoint_rolls_back_only_its_own_task(self) -> None:
        create.enqueue("kept")
        with transaction.atomic():
            lost = create.enqueue("lost")
            transaction.set_rollback(True)
        run_enqueued()
        self.assertEqual(names(), ["kept"])
        self.assertRaises(TaskResultDoesNotExist, lost.refresh)

    def test_higher_priority_runs_first(self) -> None:
        for priority in (0, -100, 100):
            create.using(priority=priority, queue_name="mail").enqueue(str(priority))
        run_enqueued()
        self.assertEqual(names(), ["100", "0", "-100"])

    def test_run_after_waits_also_with_naive_times(self) -> None:
        for use_zones in (True, False):
            with self.settings(USE_TZ=use_zones, TIME_ZONE="Asia/Tokyo"):
                result = echo.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
                self.assertEqual([after_run(result, 2400).status for _ in range(2)], ["READY", "SUCCESSFUL"])
                self.assertEqual(timezone.is_aware(result.finished_at), use_zones)

    def test_empty_list_of_queues_allows_any_name(self) -> None:
        with self.settings(TASKS=with_default(QUEUES=[])):
            self.assertEqual(after_run(echo.using(queue_name="any").enqueue()).status, "SUCCESSFUL")

    def test_task_survives_the_removal_of_its_queue(self) -> None:
        result = echo.using(queue_name="mail").enqueue()
        with self.settings(TASKS=with_default(QUEUES=["default"], OPTIONS={})):
            self.assertEqual(after_run(result).status, "SUCCESSFUL")

    def test_checks_find_wrong_settings(self) -> None:
        for options in ({"RETRIES": 2}, {"ATTEMPTS": 0}, {"TIMEOUT": "1"}, {"LIMITS": {"typo": 1}}):
            with self.settings(TASKS=with_default(OPTIONS=options)):
                self.assertEqual([each.id for each in run_checks()], ["casty_trio.E002"])
        with self.modify_settings(INSTALLED_APPS={"remove": "casty_trio.django"}):
            self.assertEqual({each.id for each in run_checks()}, {"casty_trio.E001"})


class Running(TestCase):
    def test_tasks_of_tasks_run_once(self) -> None:
        enqueue_others.enqueue()
        with self.captureOnCommitCallbacks() as callbacks:
            run_enqueued()
        self.assertEqual((sorted(names()), callbacks), (["directly", "on commit"], []))

    def test_many_tasks_run_in_one_call_by_priority(self) -> None:
        for number in range(60):
            create.using(priority=number).enqueue(str(number))
        run_enqueued()
        self.assertEqual(names(), [str(number) for number in reversed(range(60))])

    def test_async_job_sees_the_data_of_the_test(self) -> None:
        create.call("old")
        outbox.job(rename_groups).start_sync(connection, "new")
        run_enqueued()
        self.assertEqual(names(), ["new"])

    def test_workflow_continues_in_the_next_call(self) -> None:
        outbox.start_sync(connection, Approval, "1")
        run_enqueued()
        outbox.send_sync(connection, Approval, "1", "approved")
        run_enqueued()
        self.assertEqual(names(), ["approved"])

    def test_time_moves_for_tasks_but_starts_no_schedule(self) -> None:
        repeat_hourly.enqueue(0)
        run_enqueued(advance=timedelta(hours=2.5))
        self.assertEqual(names(), ["0", "1", "2"])

    def test_language_comes_neither_from_the_test_nor_from_another_task(self) -> None:
        with translation.override("fr"):
            results = [switch_language.enqueue("de") for _ in range(2)]
            self.assertEqual([after_run(each).return_value for each in results], ["en-us"] * 2)
            self.assertEqual(translation.get_language(), "fr")

    def test_failure_is_raised_once(self) -> None:
        for failing in (fail, fail.using(backend="patient")):
            failing.enqueue()
            self.assertRaisesRegex(ValueError, "no stock", run_enqueued)
            run_enqueued()

    def test_task_outside_the_apps_runs(self) -> None:
        self.assertEqual(after_run(elsewhere.hidden_task.enqueue()).return_value, "found")

    def test_job_outside_the_apps_has_to_be_served(self) -> None:
        outbox.job(elsewhere.hidden_job).start_sync(connection)
        run_enqueued(serve=lambda system: system.serve(elsewhere.hidden_job))
        outbox.job(elsewhere.hidden_job).start_sync(connection)
        self.assertRaisesRegex(UsageError, "import it in jobs.py", run_enqueued)


class Isolation:
    def test_no_work_is_left_from_another_test(self) -> None:
        create.enqueue("own")
        run_enqueued(advance=7200)
        assert names() == ["own"], names()
        outbox.job(add_group, delay=3600).start_sync(connection, "delayed")
        run_enqueued()
        create.enqueue("left")

    test_the_same_again = test_no_work_is_left_from_another_test


class IsolationByRollback(Isolation, TestCase):
    pass


class IsolationByFlush(Isolation, TransactionTestCase):
    pass
