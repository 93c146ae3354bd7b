"""The pictures of the documentation. ``nox -s docs -- pictures`` writes them to docs/pictures/."""
