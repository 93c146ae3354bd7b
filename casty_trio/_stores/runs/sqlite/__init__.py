"""The runs in SQLite.

Start with `runs`, which has the transactions.
"""
