"""Work outside the installed apps."""

from casty_trio import job
from tests.django.shop.tasks import task


@task()
def hidden_task() -> str:
    return "found"


@job
def hidden_job() -> None:
    pass
