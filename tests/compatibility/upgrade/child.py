"""Starts a node or a client with the package of one release. It must not import casty_trio before it has chosen that."""

import logging
import os
import sys
from importlib import import_module
from pathlib import Path

import anyio


def main(module: str, release: str, package: str, loop: str, store: str, folder: str) -> None:
    """Run the function ``main`` of ``module``, with the casty_trio that lies in the folder ``package``."""
    sys.path.insert(0, package)
    os.environ.update(UPGRADE_RELEASE=release, UPGRADE_FOLDER=folder)
    logging.basicConfig(level="WARNING", format=f"%(asctime)s {module} {release} {loop} %(levelname)s %(message)s")
    assert Path(import_module("casty_trio").__path__[0]).parent == Path(package)
    anyio.run(import_module(f"{__package__}.{module}").main, store, backend=loop)
