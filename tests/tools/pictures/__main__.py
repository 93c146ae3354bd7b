"""Writes all pictures."""

from tests.tools.pictures.catalog import FOLDER, PICTURES

for name, draw in PICTURES.items():
    (FOLDER / name).write_text(draw().svg(), encoding="utf-8")
