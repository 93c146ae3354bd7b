"""Workflows: a thin layer on entities with methods.

A workflow is an entity whose events are its journal. ``run`` is a state machine without I/O, which the entity's methods
drive. Steps are background tasks of the entity.

| The API | Job |
| --- | --- |
| `workflow`, `workflow_options` | the base class `Workflow`, and the keywords of a class |
| `step_decorator` | `step`, its options, and the encoding of results |
| `context` | ``self.ctx`` |
| `handle`, `access` | the side of the caller: ``system.workflow(...)`` and its methods |
| `result_queries` | replies to ``result`` and ``info`` without starting the entity |
| `workflow_type` | reads ``run`` and the steps of a class |
| `service`, `served_type` | the types that a node serves |

| ``run``, without I/O | Job |
| --- | --- |
| `records` | the stored state, and the entries of the journal |
| `journal` | the entries in memory, their operations, and the call ids |
| `execution_and_replay`, `execution_factory` | one pass through ``run``: entries go in, operations and one timer come out |
| `replay_matching` | finds the stored operation that a replay requests |
| `child_and_entity_calls` | the calls of ``run`` to entities, children and other workflows |
| `deploy_check` | replays a journal with new code, without effects |

| The entity | Job |
| --- | --- |
| `workflow_entity` | its methods, and the commit |
| `loading` | loads and replays the journal, and passivates an idle workflow |
| `transaction` | appends entries, and performs or cancels operations |
| `phase_transitions` | pauses or ends the workflow, or starts its steps |
| `stored_timers` | the timers that wake it after a sleep or a crash, and delete it |
| `outgoing_messages` | its messages to entities and other workflows |
| `queue_place` | its messages to its queue |
| `set_aside_calls` | finds its calls among the messages that are set aside |
| `failure_reports`, `telemetry` | log lines, metrics and spans |

| Steps | Job |
| --- | --- |
| `step_attempts` | runs attempts on the node, with their timeouts and threads |
| `step_retries` | decides what follows a failed attempt |
| `step_limits` | the limits for which an attempt waits |
| `rate_waiters`, `rate_limiter` | the steps of a node that wait for a rate, and the entity that lends its permits |
| `step_usage` | the counts of ``ctx.record_usage`` |
"""
