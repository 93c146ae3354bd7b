"""The parts of Django that this package uses. They are typed as ``Any``, because Django has no annotations."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from casty_trio._base.validation import import_extra

django: Any = import_extra("django", "django")[0]

apps: Any = import_module("django.apps")
asgiref: Any = import_module("asgiref.sync")
checks: Any = import_module("django.core.checks")
conf: Any = import_module("django.conf")
db: Any = import_module("django.db")
mail: Any = import_module("django.core.mail")
management: Any = import_module("django.core.management")
management_sql: Any = import_module("django.core.management.sql")
model_signals: Any = import_module("django.db.models.signals")
module_loading: Any = import_module("django.utils.module_loading")
transaction: Any = import_module("django.db.transaction")

tasks: Any = import_module("django.tasks")
task_base: Any = import_module("django.tasks.base")
task_errors: Any = import_module("django.tasks.exceptions")
_task_signals: Any = import_module("django.tasks.signals")

InvalidTask: Any = task_errors.InvalidTask
normalize_json: Any = task_base.normalize_json

if TYPE_CHECKING:  # a public class needs a known base

    class AppConfig: ...

    class BaseCommand:
        def __getattr__(self, name: str) -> Any: ...

    class FlushCommand(BaseCommand):
        def handle(self, **options: Any) -> None: ...

    class BaseTaskBackend:
        def __init__(self, alias: str, params: dict[str, Any]) -> None: ...
        def __getattr__(self, name: str) -> Any: ...
        def validate_task(self, task: Any) -> None: ...

else:
    AppConfig = apps.AppConfig
    BaseCommand = management.BaseCommand
    FlushCommand = import_module("django.core.management.commands.flush").Command
    BaseTaskBackend = import_module("django.tasks.backends.base").BaseTaskBackend


def task_signals(name: str) -> list[Any]:
    """Return the signals with a name. An app may connect its receivers to those of the backport ``django-tasks``."""
    own = getattr(_task_signals, name)
    backported = getattr(sys.modules.get("django_tasks.signals"), name, own)
    return [own] if backported is own else [own, backported]
