"""The tasks of the app. Groups of `django.contrib.auth` serve as its rows."""

import sys
import threading
import time
from datetime import timedelta
from functools import partial
from typing import Any

from django.contrib.auth.models import Group
from django.db import transaction
from django.tasks import task
from django.utils import timezone, translation

from casty_trio import RetryAfter


@task()
def echo(*args: object, **kwargs: object) -> object:
    return args, kwargs


@task()
def create(name: str) -> None:
    with transaction.atomic(durable=True):
        Group.objects.create(name=name)


@task()
async def count() -> int:
    return len([group async for group in Group.objects.all()])


@task()
def fail(how: str = "raise") -> object:
    if how == "raise":
        raise ValueError("no stock")
    if how == "binary":
        raise ValueError("\0\udcff")
    if how == "exit":
        sys.exit(3)
    if how == "interrupt":
        raise KeyboardInterrupt
    if how == "query":
        Group.objects.create(name=None)
    if how == "later":
        raise RetryAfter(3600)
    if how == "hang":
        threading.Event().wait()
    return "x" * 3_000_000 if how == "large" else {1, 2}


@task(takes_context=True, backend="patient")
def succeed_at(context: Any, attempt: int) -> object:
    if context.attempt < attempt:
        raise (KeyError if context.attempt == 1 else OSError)(context.attempt)
    result = context.task_result
    return result.id, result.status, succeed_at.get_result(result.id).status, len(result.errors)


@task()
def enqueue_others() -> None:
    create.enqueue("directly")
    transaction.on_commit(partial(create.enqueue, "on commit"))


@task()
def repeat_hourly(number: int) -> None:
    create.call(str(number))
    repeat_hourly.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(number + 1)


@task(takes_context=True)
def hang_once(context: Any) -> None:
    if context.attempt == 1:
        threading.Event().wait()


@task()
def switch_language(language: str) -> object:
    previous = translation.get_language()
    translation.activate(language)
    return previous


@task()
def work_slowly() -> object:
    time.sleep(0.2)  # long enough that the node of a test has to sleep, too
    return timezone.now().year
