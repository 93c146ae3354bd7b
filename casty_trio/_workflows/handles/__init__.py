"""The side of callers: starts, reads, changes and awaits workflows.

Read `handle` first. It makes the `requests`, which `stored_runs` performs on the store.
"""
