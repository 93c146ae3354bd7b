"""`ServedType`, which a worker passes to the runs of one workflow class."""

from collections.abc import Callable
from typing import Any, NamedTuple

from casty_trio._base.refs.ref import ActorRef
from casty_trio._workflows.execution_factory import ExecutionFactory
from casty_trio._workflows.meters import WorkflowMeter
from casty_trio._workflows.workflow_type import WorkflowType


class ServedType(NamedTuple):
    """The parts of a node that the workflows of one class use.

    Attributes:
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
    """

    type: WorkflowType
    executions: ExecutionFactory
    entity_ref: Callable[[str, str], ActorRef[Any]]
    meter: WorkflowMeter
