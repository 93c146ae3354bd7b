"""The workflow types that one node serves."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from casty_trio._actors.asks.idempotency_keys import fingerprint
from casty_trio._actors.metrics.meters import Meters, StepMeter, WorkflowMeter
from casty_trio._base.refs.ref import ActorRef
from casty_trio._durable.engine.store_calls import StoreCalls
from casty_trio._durable.entities.entity_type import EntityType
from casty_trio._durable.entities.messages import Refused
from casty_trio._durable.entities.serving.json_calls import ArgumentsFromJson, EncodedArguments, encode_arguments
from casty_trio._durable.entities.serving.service import EntityService, constructor_of
from casty_trio._workflows.execution_factory import ExecutionFactory
from casty_trio._workflows.handle import ProxyHandle, hosted_type
from casty_trio._workflows.loop.blocking_detection import EndlessCodeDetector
from casty_trio._workflows.loop.startup_check import check_loop
from casty_trio._workflows.queue_place import QueuePlaces, uses_ticket
from casty_trio._workflows.queues.queue_entity import MAX_REVIEW_DELAY, QueueDependencies, QueueEntity
from casty_trio._workflows.queues.records import QUEUE_TYPE, Limits
from casty_trio._workflows.replay.nondeterminism import find_nondeterministic_calls
from casty_trio._workflows.result_queries import ReadWorkflow, WorkflowResults
from casty_trio._workflows.served_type import ServedType
from casty_trio._workflows.set_aside_calls import SetAsideCalls
from casty_trio._workflows.steps.limits import NodeLimits
from casty_trio._workflows.steps.rate_waiters import NodeRates
from casty_trio._workflows.workflow_entity import INTERNAL_METHODS
from casty_trio._workflows.workflow_type import WorkflowType
from casty_trio.errors import InvalidCallError, SettingsError, UsageError


class WorkflowService:
    """Serves workflow classes on one node, by creating and serving an entity class for each.

    Parameters:
        entities: serves them.
        calls: calls the store; None without one.
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
        meters: the counters of the node.

    Attributes:
        served: the types that this node serves, by name.
        queues: the queues that they declare, by name.
        limits: the limits of their steps.
        max_review_delay: the maximum seconds between two checks of a queue for leaked places. A test system has no maximum,
            or skipping a month would take 4 000 checks.
    """

    def __init__(
        self,
        entities: EntityService,
        calls: StoreCalls | None,
        entity_ref: Callable[[str, str], ActorRef[Any]],
        meters: Meters,
    ) -> None:
        self.served: dict[str, ServedType] = {}
        self.queues: dict[str, Limits] = {}
        self.limits: NodeLimits = NodeLimits(entities.gateway.runtime, NodeRates(entities))
        self.max_review_delay: float = MAX_REVIEW_DELAY
        self._entities = entities
        self._calls = calls
        self._meters = meters
        self._entity_ref = entity_ref
        self._set_aside: SetAsideCalls | None = None
        entities.gateway.runtime.on_blocked = EndlessCodeDetector().check

    def serve(self, cls: Any, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Host the workflows of a class on this node. ``args`` and ``kwargs`` go to its constructor."""
        gateway = self._entities.gateway
        workflow_type, host = hosted_type(gateway, cls)
        name = workflow_type.options.name
        if self._calls is None:
            raise UsageError(f"{cls.__name__} stores its journal: give the system a store, such as store='state.db'")
        if not self.served:
            check_loop()
        for warning in find_nondeterministic_calls(cls):
            gateway.runtime.log.warning("%s.%s", cls.__name__, warning)
        for step, rate in workflow_type.rates.items():
            self.limits.rates.define(rate, f"{name}.{step}")
            self.limits.rates.serve()
        self._set_aside = self._set_aside or SetAsideCalls(self._calls)
        results = WorkflowResults(name, self._calls, gateway.codec)
        construct = constructor_of(cls, args, kwargs)
        handle = partial(ProxyHandle[Any, Any], gateway, timeout=None)
        executions = ExecutionFactory(workflow_type, construct, gateway, handle)
        places = QueuePlaces(workflow_type.options, self._entity_ref)
        queue = "" if workflow_type.options.queue is None else workflow_type.options.queue.name or name
        served = ServedType(
            workflow_type, executions, self._entity_ref, results, self._set_aside, self.limits, WorkflowMeter(queue), places
        )
        self._serve_queues(workflow_type, self._calls)
        self._entities.serve(host, (served,), {}, manages_itself=True)
        self._entities.add_query_handler(name, ReadWorkflow, results.handle_query)
        self._entities.add_query_handler(
            name, ArgumentsFromJson, partial(_encode_json, workflow_type, gateway.type_of(host))
        )
        self.served[name] = served
        meter = self._meters.type_for(name, "sharded")
        meter.workflows = served.meter
        served.meter.steps.update({step: StepMeter() for step in workflow_type.step_names})
        for method in INTERNAL_METHODS:
            meter.methods.pop(method, None)

    def _serve_queues(self, workflow_type: WorkflowType, calls: StoreCalls) -> None:
        """Register the queue of a workflow class, if it has one, and let this node host the entities of queues."""
        if (queue := workflow_type.options.queue) is not None:
            name = queue.name or workflow_type.options.name
            limits = Limits.of(queue)
            if (other := self.queues.setdefault(name, limits)) != limits:
                raise SettingsError(
                    f"{workflow_type.cls.__name__} declares the queue {name!r} with {limits}, and another class with "
                    f"{other}: give both classes the same Queue object, or use two names"
                )
        # Also if no class has a queue: a deploy may have removed a queue in which workflows still wait.
        if QUEUE_TYPE not in self._entities.served:
            knows = partial(uses_ticket, calls, self._entities.gateway.codec)
            surroundings = QueueDependencies(self.queues, calls, self._entity_ref, knows, self.max_review_delay)
            self._entities.serve(QueueEntity, (surroundings,), {}, manages_itself=True)


async def _encode_json(
    workflow: WorkflowType, host: EntityType, workflow_id: str, query: ArgumentsFromJson
) -> EncodedArguments | Refused:
    """Encode the JSON arguments of ``casty-trio call`` for ``host``, the entity type that runs a workflow class.

    ``start`` takes the parameter of ``run``, by its name. Wrong arguments are refused, and so are methods other than start,
    info, cancel and resume.
    """
    if query.method in ("info", "cancel", "resume"):
        return await encode_arguments(host, workflow_id, query)
    if query.method != "start":
        return Refused(f"{host.name} is a workflow: call start, info, cancel or resume; only a program can send to it")
    try:
        [argument] = workflow.run.convert_json(query.given()).values() or [None]
        encoded = host.method("start").encode_arguments({"argument": workflow.encode_argument(argument)})
        return EncodedArguments(encoded, fingerprint([argument]))
    except InvalidCallError as error:
        return Refused(str(error))
