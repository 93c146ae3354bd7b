"""The command ``node``, which runs a node, its workers and its HTTP server.

Start with `command`, then `process`.
"""
