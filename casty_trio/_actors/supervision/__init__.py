"""The life cycle of an actor, and the decisions after a failure.

Start with `life_cycle`, then `supervisor`.
"""
