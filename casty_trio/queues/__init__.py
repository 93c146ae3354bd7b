"""Queues: limits for the number of workflows that run, and the order of those that wait.

| Module | Contains |
| --- | --- |
| `queue` | `Queue`, which a workflow class declares, and `QueueInfo` |
| `records` | the ticket of a workflow, the state of a queue, and their messages |
| `host` | the entity of a queue |
| `line` | the rules: who gets the next place |
| `items` | the sorted rows of a queue, with a cache |
| `access` | ``system.queues`` |

`casty_trio.workflows.queue_place` is the side of the workflow.
"""
