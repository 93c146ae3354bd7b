import json
import os

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["tests.sql.django_site"]
ROOT_URLCONF = "tests.sql.django_site.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": json.loads(os.environ["DJANGO_DATABASE"]) | {"CONN_MAX_AGE": None}}
CASTY_STORE = os.environ["DATABASE_URL"]
