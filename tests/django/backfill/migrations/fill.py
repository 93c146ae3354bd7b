from django.db import migrations

from tests.django.shop.tasks import create


class Migration(migrations.Migration):  # type: ignore[misc] # Django has no annotations
    operations = (migrations.RunPython(lambda *_: create.enqueue("migration")),)
