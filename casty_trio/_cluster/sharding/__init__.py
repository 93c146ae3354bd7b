"""Decides which node runs an entity, and takes messages there.

Start with `service`, then `region`. A message passes `delivery` and `routing`. `coordinator` assigns the shards, and
`region_assignments` has the steps of a move.
"""
