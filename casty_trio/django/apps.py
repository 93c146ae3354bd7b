"""The configuration that Django loads for ``"casty_trio.django"`` in ``INSTALLED_APPS``."""

from casty_trio.django import _framework
from casty_trio.django._database import APP, check_schema, real_names
from casty_trio.django._framework import checks, db, management, model_signals
from casty_trio.django._test_store import create_test_tables, reset_test_tables

__all__: list[str] = []


def _check_flush(**_: object) -> list[object]:
    if (owner := management.get_commands()["flush"]) in (APP, "django.core"):
        return []
    problem = f"{owner!r} overrides the command flush, which therefore keeps waiting tasks"
    return [checks.Warning(problem, f"List {APP!r} before it in INSTALLED_APPS.", id="casty_trio.W002")]


class CastyConfig(_framework.AppConfig):
    name: str = APP
    label: str = "casty_trio"

    def ready(self) -> None:
        checks.register(check_schema)
        checks.register(_check_flush)
        for alias, database in db.connections.settings.items():
            real_names.setdefault(alias, database["NAME"])  # a test that changes INSTALLED_APPS calls this again
        model_signals.pre_migrate.connect(create_test_tables, sender=self)
        model_signals.post_migrate.connect(reset_test_tables)  # after each app, because its receivers may enqueue
