"""The second stage of ``import casty_trio``: clients, entities, and the public modules of the cluster; see `_everything`."""

# ruff: noqa: F401 - the package passes the names on
# pyright: reportUnusedImport=false

import casty_trio.cluster
import casty_trio.discovery
import casty_trio.leases
import casty_trio.tls
from casty_trio._base.public_modules import export_later
from casty_trio._client.client import ClusterClient
from casty_trio._client.sync_client import SyncClient
from casty_trio._durable.entities.entity import Entity

export_later(globals())
