"""Entities with methods: a thin layer on sharding and durable actors.

Start with `entity`, the base class. `proxy` is the side of the caller, and `serving` runs the methods.
"""
