"""Queues: limits for the number of workflows that run, and the order of those that wait.

Start with `queue_entity`, then `dequeue_order`. `_workflows.queue_place` is the side of the workflow.
"""
