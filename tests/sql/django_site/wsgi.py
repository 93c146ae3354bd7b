"""With ``--preload``, the outbox has stored a row before the workers are forked."""

from importlib import import_module

from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connections

application = get_wsgi_application()
call_command("migrate", run_syncdb=True, verbosity=0)
import_module("tests.sql.django_site.views").place_order(None, 1)
connections.close_all()
