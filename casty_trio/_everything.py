"""The last stage of ``import casty_trio``: stores and workflows.

| Stage | Adds | Loaded by |
| --- | --- | --- |
| the package | the local `ActorSystem` | the import |
| `_client_stage` | clients and entities | the first use of one of its names |
| `_node_stage` | the node | the same |
| this module | stores and workflows | the same; also by a ``store=``, and by a method for jobs or workflows |

Each stage includes the earlier ones. The wire name of a class contains its public module. So a stage imports the public
modules of all classes that a program can get from it: no name on the wire depends on what the program has imported.
"""

# ruff: noqa: F401 - the package passes the names on
# pyright: reportUnusedImport=false

import casty_trio._node_stage
import casty_trio.stores
import casty_trio.workflows
from casty_trio._base.public_modules import export_later
from casty_trio._workflows.context import current_workflow
from casty_trio._workflows.jobs.job import Job, job
from casty_trio._workflows.queue_options import Queue
from casty_trio._workflows.steps.decorator import step
from casty_trio._workflows.steps.rate import Rate
from casty_trio._workflows.workflow import Workflow, WorkflowCancelled

export_later(globals())
