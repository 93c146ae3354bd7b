"""Starts, passivates and stops the entities of the shards that this node hosts.

Start with `local_entities`. `entity_stop` has the rule for when an entity stops, moves or stays.
"""
