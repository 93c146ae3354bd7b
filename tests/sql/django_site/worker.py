import django

django.setup()  # before the import of any model

from tests.sql.django_site.jobs import Billing as Billing  # noqa: E402 - see above
