"""The store in SQLite, for the processes of one machine.

Start with `store`.
"""
