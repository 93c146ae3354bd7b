"""Runs the methods of entities on the node that hosts them.

Start with `method_runner`.
"""
