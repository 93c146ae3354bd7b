"""Counts and times the calls of actors. `_node.monitoring.metrics` reports the numbers.

Start with `meters`.
"""
