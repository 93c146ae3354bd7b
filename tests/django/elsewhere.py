"""Work outside the installed apps."""

# mypy: disable-error-code="untyped-decorator"
# Django has no annotations.

from django.tasks import task

from casty_trio import job


@task()
def hidden_task() -> str:
    return "found"


@job
def hidden_job() -> None:
    pass
