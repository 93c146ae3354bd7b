"""A Django project with one app, as docs/how-to/use-django.md describes it."""
