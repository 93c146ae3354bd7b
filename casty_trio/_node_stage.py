"""The third stage of ``import casty_trio``: the node; see `_everything`."""

# ruff: noqa: F401 - the package passes the names on
# pyright: reportUnusedImport=false

import casty_trio._client_stage
from casty_trio._base.public_modules import export_later
from casty_trio._node.system import ClusteredActorSystem, create_persistence as create_persistence

export_later(globals())
