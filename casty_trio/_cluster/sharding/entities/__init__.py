"""Starts, passivates and stops the entities of the shards that this node hosts.

Start with `local_entities`.
"""
