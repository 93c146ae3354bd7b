"""The composition of a node, and the work that needs several services, such as spawning and leaving.

Start with `runtime`.
"""
