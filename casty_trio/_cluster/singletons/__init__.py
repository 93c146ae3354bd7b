"""Singletons: actors of which one instance runs in the cluster, with an optional lease.

Read `placement` first: it decides which member runs the actor, and how the actor moves. `singleton` carries that out.
"""
