"""Finds actors by a service key, in a registry of which each node has a copy.

Start with `receptionist`, then `registry` and `replication`.
"""
