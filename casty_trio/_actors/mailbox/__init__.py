"""The queue of an actor, with its stash, its timers and the dead letters.

Start with `channel`.
"""
