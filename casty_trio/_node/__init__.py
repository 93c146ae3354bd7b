"""Puts the lower layers together as `ActorSystem` and `ClusteredActorSystem`.

Start with `system`, then `runtime.runtime`.
"""
