"""Reads stored events for histories and projections, and deletes old ones.

Start with `service`, then `reader`.
"""
