"""The pictures of the documentation. ``python -m tests.pictures`` or ``nox -s pictures`` writes them to docs/pictures/."""
