"""The lowest layer: access to the outside world, event loops, refs, settings and shared interfaces.

Start with `env`.
"""
