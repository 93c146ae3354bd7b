"""The rows of workflows and their queues.

Start with `contract`, which has the rules. `records` has the values that go in and out.
"""
