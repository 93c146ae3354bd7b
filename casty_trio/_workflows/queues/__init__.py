"""Queues: limits for the number of workflows that run, and the order of those that wait.

| Module | Contains |
| --- | --- |
| `queue_options` | `Queue`, which a workflow class declares, and `QueueInfo` |
| `records` | the ticket of a workflow, the state of a queue, and their messages |
| `queue_entity` | the entity of a queue |
| `dequeue_order` | the rules: who gets the next place |
| `row_cache` | the sorted rows of a queue, with a cache |
| `access` | ``system.queues`` |

`casty_trio._workflows.queue_place` is the side of the workflow.
"""
