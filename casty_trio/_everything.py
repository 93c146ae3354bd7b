"""The second stage of ``import casty_trio``: cluster, client, stores, entities and workflows, all together.

The first use of one of their names loads it. The wire name of a class contains its public module, so the stage imports all
public modules: no name on the wire depends on what a program has imported.
"""

# ruff: noqa: F401 - the package passes the names on
# pyright: reportUnusedImport=false

import casty_trio.cluster
import casty_trio.discovery
import casty_trio.leases
import casty_trio.stores
import casty_trio.tls
import casty_trio.workflows
from casty_trio._base.public_modules import publish_classes
from casty_trio._client.client import ClusterClient
from casty_trio._client.sync_client import SyncClient
from casty_trio._durable.entities.entity import Entity
from casty_trio._node.system import ClusteredActorSystem, create_persistence as create_persistence
from casty_trio._workflows.context import current_workflow
from casty_trio._workflows.jobs.job import Job, job
from casty_trio._workflows.queue_options import Queue
from casty_trio._workflows.steps.decorator import step
from casty_trio._workflows.steps.rate import Rate
from casty_trio._workflows.workflow import Workflow, WorkflowCancelled

_names = {name: value for name, value in globals().items() if name in casty_trio.__all__}
publish_classes("casty_trio", _names)
casty_trio.__dict__.update(_names)  # last, because other threads then no longer wait for this module
