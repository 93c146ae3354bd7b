"""Work outside the installed apps."""

# mypy: disable-error-code="untyped-decorator"
# Django has no annotations.

import django

from casty_trio import job

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


@task()
def hidden_task() -> str:
    return "found"


@job
def hidden_job() -> None:
    pass
