"""The commands that connect to a running cluster as a client.

Start with `status`.
"""
