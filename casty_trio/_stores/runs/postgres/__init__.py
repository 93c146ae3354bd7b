"""The runs in PostgreSQL.

Start with `runs`, which has the order of the locks.
"""
