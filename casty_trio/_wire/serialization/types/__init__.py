"""Inspects, names and registers the types of messages and states.

Start with `type_registry`.
"""
