"""The queue of an actor, and the dead letters.

Start with `channel`.
"""
