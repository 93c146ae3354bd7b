"""Puts the lower layers together as `ClusteredActorSystem`, a node of a cluster.

Start with `system`, then `runtime.runtime`.
"""
