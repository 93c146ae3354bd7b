from django.apps import AppConfig
from django.db.models.signals import post_migrate


class BackfillConfig(AppConfig):  # type: ignore[misc] # Django has no annotations
    name = "tests.django.backfill"

    def ready(self) -> None:
        from tests.django.shop.tasks import create

        post_migrate.connect(lambda **_: create.enqueue("post_migrate"), weak=False, dispatch_uid=self.name)
