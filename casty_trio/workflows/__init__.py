"""Workflows: a thin layer on entities with methods.

A workflow is an entity whose events are its journal. ``run`` is a state machine without I/O, which the entity's methods
drive. Steps are background tasks of the entity.

| Module | Job |
| --- | --- |
| `workflow` | the base class `Workflow` |
| `workflow_options` | the keywords of a class |
| `steps` | `step`, its options, and the encoding of results |
| `workflow_type` | reads ``run`` and the steps of a class |
| `records` | the stored state, and the entries of the journal |
| `journal` | the entries in memory, their operations, and the call ids |
| `matching` | finds the stored operation that a replay wants |
| `execution` | one pass through ``run``: entries go in, operations and one timer come out |
| `context` | ``self.ctx`` |
| `calls` | the calls of ``run`` to entities, children and other workflows |
| `program` | creates executions of a class |
| `attempts` | runs the attempts of steps on the node |
| `limits` | the limits for which an attempt waits |
| `rates` | the steps of a node that wait for a rate |
| `rate_limiter` | the entity that lends the permits of a rate |
| `transaction` | one transaction: entries, cancellations, messages and retries |
| `host` | the entity: its methods, phases and timers |
| `queue_place` | the messages of a workflow to its queue |
| `stuck_calls` | finds the calls of workflows among the messages that are set aside |
| `results` | answers ``result`` and ``info`` without starting the entity |
| `check` | replays a journal with new code, without effects |
| `observation` | metrics and spans |
| `handle` | the side of the caller |
| `service` | the types that a node serves |
| `access` | the methods that nodes and clients share |
"""
