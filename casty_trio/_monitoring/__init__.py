"""Inspects a cluster and its store, for programs, the command line and the dashboard.

Start with `inspector`. `_node.inspection` replies to its requests.
"""
